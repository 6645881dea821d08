// The dialogs that change something. Each says beforehand what would be lost.

import { branchPath, call, endpointPath, get, url } from "./api.js";
import { box, button, choice, element, failure, field, fill, hint } from "./elements.js";
import { notify, refresh } from "./elements.js";
import { count, duration, inputTime, moment } from "./words.js";

/** @typedef {import("./api.js").Place} Place */
/** @typedef {import("./elements.js").Content} Content */

const ALSO_LOST =
  "Its sessions end. It loses its replication slots and the rows of unlogged tables, and " +
  "passwords and ALTER SYSTEM go back to what they were.";

/**
 * The address of a branch's page.
 * @param {Place} place @param {string} [tab]
 */
export const pageOf = ({ project, branch }, tab = "") =>
  url`#/projects/${project}/branches/${branch.name}` + (tab && `/${tab}`);

/** @param {string} title @param {Content[]} content @param {HTMLElement[]} buttons */
function open(title, content, buttons) {
  const heading = element("h2", { id: "dialog-title" }, title);
  const cancel = button("Cancel", () => dialog.close());
  const form = element("form", {}, heading, ...content, box("buttons", cancel, ...buttons));
  /** @type {HTMLDialogElement} */
  const dialog = element("dialog", { "aria-labelledby": "dialog-title" }, form);
  form.addEventListener("submit", (event) => event.preventDefault());
  dialog.addEventListener("close", () => dialog.remove());
  document.querySelector("dialog")?.close();
  document.body.append(dialog);
  dialog.showModal();
  return { dialog, form };
}

/**
 * A dialog that stays open, with the reason, if `action` fails.
 * @param {string} title @param {Content[]} content
 * @param {[string, "primary" | "danger"]} submit The button's label and kind.
 * @param {() => Promise<string>} action Returns what has been done.
 */
export function ask(title, content, [label, kind], action) {
  const [trouble, submit] = [box("trouble"), element("button", { class: kind }, label)];
  const { dialog, form } = open(title, [...content, trouble], [submit]);
  form.addEventListener("submit", async () => {
    if (submit.ariaBusy === "true") return;
    submit.ariaBusy = "true";
    try {
      notify(await action());
      dialog.close();
    } catch (error) {
      if (dialog.open) fill(trouble, failure(error));
      else notify(failure(error).innerText, "bad");
    }
    submit.ariaBusy = "false";
    refresh();
  });
}

export const nameInput = (/** @type {boolean} */ required, value = "") =>
  element("input", { required, value, autocomplete: "off", spellcheck: "false" });

export const loss = (/** @type {string} */ text) => element("p", { class: "loss" }, text);

/**
 * Shows a password or a key until the user closes it.
 * @param {string} title @param {string} secret @param {string} [note]
 */
export function showSecret(title, secret, note) {
  const copy = button("Copy", () => navigator.clipboard.writeText(secret));
  const content = [note && hint(note), box("secret", element("code", {}, secret), copy)];
  const close = open(title, content, []).form.querySelector(".buttons button");
  if (close) close.textContent = "Close";
}

export function createProject() {
  const name = nameInput(true);
  ask("New project", [field("Name", name)], ["Create project", "primary"], async () => {
    const made = await call("POST", "/v1/projects", { name: name.value.trim() });
    location.hash = url`#/projects/${made.name}`;
    return `The project ${made.name} is ready.`;
  });
}

/** @param {Place} place @param {string} [at] The present if absent. */
export function createBranch({ project, branch }, at) {
  const [name, schemaOnly] = [nameInput(true), element("input", { type: "checkbox" })];
  const periods = [3600, 86400, 7 * 86400].map(
    (seconds) => /** @type {[string, string]} */ ([`${seconds}`, `After ${duration(seconds)}`]),
  );
  const expiry = choice([["", "Never"], ...periods]);
  const content = [
    hint(`A copy of ${branch.name} as it ${at ? `was on ${moment(at)}` : "is now"}.`),
    field("Name", name),
    field("Delete it automatically", expiry),
    element("label", { class: "check" }, schemaOnly, "Only the schema, without rows"),
  ];
  ask("New branch", content, ["Create branch", "primary"], async () => {
    await call("POST", url`/v1/projects/${project}/branches`, {
      name: name.value.trim(),
      from: branch.name,
      at,
      schema_only: schemaOnly.checked,
      expires_seconds: Number(expiry.value) || undefined,
    });
    return `The branch ${name.value.trim()} is ready.`;
  });
}

/**
 * Asks before a branch gets other content.
 * @param {Place} place @param {"Restore" | "Reset"} verb @param {string} aim
 * @param {string} lost What goes, unless it is kept. @param {object} body
 */
function replace(place, verb, aim, lost, body) {
  const { name } = place.branch;
  const stamp = inputTime(Date.now()).replace(/[-:]/g, "").replace("T", "-");
  const keepAs = nameInput(false, `${name.slice(0, 32)}-before-${stamp}`);
  const consequence = box("trouble");
  const tell = () =>
    fill(
      consequence,
      keepAs.value.trim()
        ? hint(`${lost} stays in the new branch. Clear the name to delete it instead.`)
        : loss(`${lost} will be deleted for good.`),
    );
  keepAs.addEventListener("input", tell);
  const content = [
    element("p", {}, `${name} will ${aim}. ${ALSO_LOST}`),
    field("Keep its present state as", keepAs),
    tell(),
  ];
  ask(`${verb} ${name}`, content, [verb, "danger"], async () => {
    const request = { ...body, keep_as: keepAs.value.trim() || undefined };
    const done = await call("POST", `${branchPath(place)}/${verb.toLowerCase()}`, request);
    return [`${name} has been ${verb === "Reset" ? "reset" : "restored"}.`, done.warnings ?? []]
      .flat()
      .join(" ");
  });
}

/** @param {Place} place */
export function reset(place) {
  const aim = `have what ${place.branch.parent} has now`;
  replace(place, "Reset", aim, "All that was written on it", {});
}

/** @param {Place} place @param {string} at */
function restore(place, at) {
  const span = duration((Date.now() - Date.parse(at)) / 1000);
  const lost = `All that was written in the ${span} since then`;
  replace(place, "Restore", `go back to ${moment(at)}`, lost, { at });
}

/** @param {Place} place @param {string[]} children */
export function deleteBranch(place, children) {
  const { name } = place.branch;
  const content = [
    loss(`All that was written on ${name}, and its history, will be deleted for good.`),
    children.length > 0 &&
      hint(
        `${count(children.length, "branch", "branches")} made from it will stay, with all the ` +
          `data: ${children.slice(0, 10).join(", ")}${children.length > 10 ? ", …" : "."}`,
      ),
  ];
  ask(`Delete ${name}`, content, ["Delete branch", "danger"], async () => {
    await call("DELETE", `${branchPath(place)}?keep_children=true`);
    location.hash = url`#/projects/${place.project}`;
    return `The branch ${name} is deleted.`;
  });
}

/** @param {Place} place */
export function stopProtected(place) {
  const { name } = place.branch;
  const content = [loss(`${name} is protected. All its sessions end, and no client can connect.`)];
  ask(`Stop ${name}`, content, ["Stop endpoint", "danger"], async () => {
    await call("POST", `${endpointPath(place)}/stop`);
    return `The endpoint of ${name} is stopped.`;
  });
}

/**
 * Offers what can be done with a moment of a branch.
 * @param {Place} place @param {number} time
 */
export function chooseMoment(place, time) {
  const input = element("input", { type: "datetime-local", step: "1", required: true });
  input.value = inputTime(time);
  const range = hint(`It keeps ${duration(place.branch.history_seconds)} of history.`);
  get(`${branchPath(place)}/history`).then(
    ({ oldest_time }) => oldest_time && range.append(` That begins on ${moment(oldest_time)}.`),
    (error) => range.after(failure(error)),
  );

  /** @param {string} label @param {(at: string) => void} next @param {string} [kind] */
  function offer(label, next, kind) {
    // In the hour that a change of the clocks repeats, the input's text means two moments.
    const chosen = () => (input.value === inputTime(time) ? time : Date.parse(input.value));
    const at = () => new Date(Math.floor(chosen() / 1000) * 1000).toISOString();
    return button(label, () => input.reportValidity() && next(at()), kind);
  }
  const look = (/** @type {string} */ at) =>
    (location.hash = pageOf(place, "sql") + url`?at=${at}`);
  const list = (/** @type {string} */ at) =>
    (location.hash = pageOf(place, "commits") + url`?since=${at}`);
  open(
    `A moment of ${place.branch.name}`,
    [field("Local time", input), range],
    [
      offer("Restore…", (at) => restore(place, at)),
      offer("Commits from then", list),
      offer("Look at it", look),
      offer("Branch…", (at) => createBranch(place, at), "primary"),
    ],
  );
}
