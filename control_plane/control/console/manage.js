// The roles, the databases and the settings of a branch.

import { branchPath, call, endpointPath, get, url } from "./api.js";
import { ask, loss, nameInput, showSecret } from "./dialogs.js";
import { box, button, card, choice, element, field, hint, once, table } from "./elements.js";
import { duration, size } from "./words.js";

/**
 * @typedef {import("./api.js").Place} Place
 * @typedef {{name: string, can_login: boolean, is_owner: boolean, protected: boolean}} Role
 * @typedef {{name: string, value: string, branch: string | null, endpoint?: number}} Setting
 * @typedef {{memory_bytes?: number, cpu_millicores?: number}} Size
 * @typedef {{number: number, state: string, size: Size, present_size?: Size,
 *   sleep_after_seconds?: number}} Endpoint
 */

const MIB = 2 ** 20;

const endpointName = (/** @type {number} */ number) => (number ? `replica ${number}` : "primary");

/** @param {string} label */
function checkbox(label) {
  const input = element("input", { type: "checkbox" });
  return { input, label: element("label", { class: "check" }, input, label) };
}

/**
 * @param {"role" | "database"} kind @param {string} name @param {string} path
 * @param {string} consequence
 */
const deleteButton = (kind, name, path, consequence) =>
  button(
    "Delete…",
    () =>
      ask(`Delete ${name}`, [loss(consequence)], [`Delete ${kind}`, "danger"], async () => {
        await call("DELETE", path);
        return `The ${kind} ${name} is deleted.`;
      }),
    "caution",
  );

/** @param {Place} place @param {AbortSignal} signal */
export function rolesTab(place, signal) {
  const path = `${branchPath(place)}/roles`;
  const show = (/** @type {{name: string, password: string, warning?: string}} */ role) =>
    showSecret(`The password of ${role.name}`, role.password, role.warning);

  function create() {
    const name = nameInput(true);
    const access = choice([
      ["", "What SQL grants to it"],
      ["read", "Read all tables"],
      ["write", "Read and write all tables"],
    ]);
    const content = [field("Name", name), field("Rights", access)];
    ask("New role", content, ["Create role", "primary"], async () => {
      show(await call("POST", path, { name: name.value.trim(), access: access.value || null }));
      return "The role is ready.";
    });
  }

  function row(/** @type {Role} */ role) {
    const own = path + url`/${role.name}`;
    const warning = loss("Clients with the present password can no longer log in.");
    const reset = () =>
      ask(`A new password for ${role.name}`, [warning], ["Reset password", "danger"], async () => {
        show(await call("POST", `${own}/password`));
        return "The password is reset.";
      });
    const buttons = box(
      "buttons",
      role.can_login && button("Password", () => get(`${own}/password`).then(show)),
      role.can_login && button("Reset…", reset),
      !role.is_owner && deleteButton("role", role.name, own, "Its clients can no longer log in."),
    );
    const note = role.is_owner ? "owns the project" : !role.can_login && "cannot log in";
    return [role.name, note, role.protected ? "Only SQL can change it." : buttons];
  }
  const draw = (/** @type {Role[]} */ all) => [table(["Role", "Note", ""], all.map(row))];
  const list = once(signal, () => get(path), draw);
  return [card("Roles", list, box("buttons", button("New role", create, "primary")))];
}

/** @param {Place} place @param {AbortSignal} signal */
export function databasesTab(place, signal) {
  const path = `${branchPath(place)}/databases`;
  function create() {
    const name = nameInput(true);
    const owner = nameInput(false);
    const content = [field("Name", name), field("Owner (empty for the project's)", owner)];
    ask("New database", content, ["Create database", "primary"], async () => {
      await call("POST", path, { name: name.value.trim(), owner: owner.value.trim() || null });
      return "The database is ready.";
    });
  }

  const consequence = "All its tables are dropped, and its sessions end.";
  function draw(/** @type {{name: string, owner: string}[]} */ all) {
    const rows = all.map(({ name, owner }) => [
      name,
      owner,
      name !== "postgres" && deleteButton("database", name, path + url`/${name}`, consequence),
    ]);
    return [table(["Database", "Owner", ""], rows)];
  }
  const list = once(signal, () => get(path), draw);
  return [card("Databases", list, box("buttons", button("New database", create, "primary")))];
}

/** @param {Place} place @param {Endpoint} endpoint */
function resize(place, { number, size }) {
  const input = (/** @type {number | undefined} */ value, /** @type {number} */ unit) =>
    element("input", { type: "number", step: "any", value: `${value ? value / unit : ""}` });
  const memory = input(size.memory_bytes, MIB);
  const cpu = input(size.cpu_millicores, 1000);
  const now = checkbox("Restart it now, which disconnects its clients");
  const note = hint("An empty field means the size of the branch.");
  const content = [field("Memory in MiB", memory), field("Cores", cpu), note, now.label];
  ask(`The size of the ${endpointName(number)}`, content, ["Set size", "primary"], async () => {
    await call("PUT", `${endpointPath(place)}?number=${number}`, {
      memory_bytes: Math.round(Number(memory.value) * MIB),
      cpu_millicores: Math.round(Number(cpu.value) * 1000),
      now: now.input.checked,
    });
    return now.input.checked ? "It has its new size." : "It gets that size at its next start.";
  });
}

/** @param {Setting} setting */
const scopeOf = ({ branch, endpoint }) =>
  endpoint === undefined ? branch ?? "the whole project" : `the ${endpointName(endpoint)}`;

/** @param {string} path @param {Setting} setting */
function changeSetting(path, setting) {
  const name = nameInput(true, setting.name);
  const value = nameInput(false, setting.value);
  const now = checkbox("Apply it now, by a restart if there is no other way");
  const content = [field("Name", name), field("Value (empty to remove it)", value), now.label];
  ask(`A setting for ${scopeOf(setting)}`, content, ["Save", "primary"], async () => {
    const change = { name: name.value, value: value.value || null, now: now.input.checked };
    const { needs_restart } = await call("PUT", path, { ...setting, ...change });
    return needs_restart.length ? "It counts from the next start." : "The setting is saved.";
  });
}

/** @param {Place} place @param {AbortSignal} signal */
export function settingsTab(place, signal) {
  const branch = place.branch.name;
  const path = url`/v1/projects/${place.project}/config`;
  function drawEndpoints(/** @type {Endpoint[]} */ all) {
    const rows = all.map((one) => [
      endpointName(one.number),
      one.present_size ? `${one.state} with its former size` : one.state,
      one.size.memory_bytes ? size(one.size.memory_bytes) : "no limit",
      one.size.cpu_millicores ? `${one.size.cpu_millicores / 1000}` : "no limit",
      one.sleep_after_seconds ? `after ${duration(one.sleep_after_seconds)}` : "never",
      button("Resize…", () => resize(place, one)),
    ]);
    return [table(["Endpoint", "State", "Memory", "Cores", "Sleeps", ""], rows)];
  }
  function drawSettings(/** @type {Setting[]} */ all) {
    const change = (/** @type {Setting} */ one) =>
      button("Change…", () => changeSetting(path, one));
    const rows = all.map((one) => [one.name, one.value, scopeOf(one), change(one)]);
    return [rows.length ? table(["Setting", "Value", "Set for", ""], rows) : hint("None is set.")];
  }

  const endpoints = url`/v1/projects/${place.project}/endpoints?prefix=${branch}&limit=1`;
  const settings = once(signal, () => get(path + url`?branch=${branch}`), drawSettings);
  const add = () => changeSetting(path, { name: "", value: "", branch });
  return [
    card("Sizes", once(signal, () => get(endpoints), drawEndpoints)),
    card("Postgres's settings", settings, box("buttons", button("New setting", add, "primary"))),
  ];
}
