// The box for SQL, on a branch as it is or as it was.

import { branchPath, call, url } from "./api.js";
import { box, button, element, failure, field, fill, hint, table } from "./elements.js";
import { count, inputTime, moment } from "./words.js";

/** @typedef {import("./api.js").Place} Place */
/**
 * @typedef {Record<string, string>} Report An error or a notice of Postgres.
 * @typedef {{columns: string[], rows: (string | null)[][], row_count: number, tag: string}} Result
 * @typedef {{results: (Result & {notices: Report[]})[], error: Report | null}} Outcome
 */

/** A view of the past is deleted this long after its last renewal. */
const LEASE_SECONDS = 180;
const RENEWAL_MILLIS = 20e3;

/** The ephemeral branch that shows one moment. It lasts until `signal` ends the page. */
class Past {
  /** @type {{at: string, path: string} | null} */
  view = null;

  /** @param {Place} place @param {AbortSignal} signal */
  constructor(place, signal) {
    this.place = place;
    this.signal = signal;
    const timer = setInterval(() => this.renew(), RENEWAL_MILLIS);
    addEventListener("pagehide", () => this.leave(), { signal });
    signal.addEventListener("abort", () => {
      clearInterval(timer);
      this.leave();
    });
  }

  async renew() {
    const view = this.view;
    await (view && call("POST", `${view.path}/renew`, { seconds: LEASE_SECONDS }))?.catch(
      // It has expired while the computer slept.
      (error) => error.status === 404 && this.view === view && (this.view = null),
    );
  }

  leave() {
    // If this fails, the lease ends it.
    if (this.view) call("DELETE", `${this.view.path}?keep_children=true`).catch(() => {});
    this.view = null;
  }

  /**
   * The path of a branch that shows `at`.
   * @param {string} at
   */
  async pathFor(at) {
    await this.renew();
    if (this.view && this.view.at === at) return this.view.path;

    this.leave();
    const { project, branch } = this.place;
    const name = `past-${crypto.getRandomValues(new Uint32Array(1))[0].toString(16)}`;
    const request = { name, from: branch.name, at, ephemeral: true };
    await call("POST", url`/v1/projects/${project}/branches`, request);
    const path = url`/v1/projects/${project}/branches/${name}`;
    this.view = { at, path };
    await this.renew();
    if (this.signal.aborted) this.leave();
    return path;
  }
}

/** @param {Result} result */
export function drawResult({ columns, rows, row_count, tag }) {
  const note = row_count > 0 && hint(`${count(row_count, "row")}, of which none is shown`);
  if (columns.length === 0) return box("result", element("code", {}, tag), note);
  const cell = (/** @type {string | null} */ value) =>
    value ?? element("span", { class: "null" }, "NULL");
  const shown = rows.length < row_count ? `, of which ${rows.length} are shown` : "";
  const cells = rows.map((row) => row.map(cell));
  return box("result", table(columns, cells), hint(count(row_count, "row") + shown));
}

/** @param {Report} report @param {string} [sql] What its position counts in. */
function describe({ severity = "ERROR", message, code, detail, hint, position }, sql = "") {
  const line = [...sql].slice(0, Number(position) - 1).join("").split("\n").length;
  const where = position && sql && `In line ${line}: ${sql.split("\n")[line - 1].trim()}`;
  return [`${severity} ${code}: ${message}`, where, detail, hint].filter(Boolean).join("\n");
}

/** @param {Outcome} outcome @param {string} sql */
const drawOutcome = ({ results, error }, sql) => [
  ...results.flatMap((result) => [
    ...result.notices.map((notice) => element("pre", { class: "hint" }, describe(notice))),
    result.tag && drawResult(result),
  ]),
  error && element("pre", { class: "failure", role: "alert" }, describe(error, sql)),
  error?.severity === "ERROR" &&
    results.some(({ tag }) => tag) &&
    hint("What the statements before it have done is rolled back, unless a COMMIT followed them."),
];

/**
 * Keeps the text of `input` for as long as this tab is logged in.
 * @param {HTMLInputElement | HTMLTextAreaElement} input @param {string} name
 */
function remember(input, name) {
  input.value = sessionStorage.getItem(name) ?? "";
  input.addEventListener("input", () => sessionStorage.setItem(name, input.value));
}

/**
 * Ends the session of a run. Unlike a cancel request, that cannot cut a commit's wait short.
 * @param {string} path The branch. @param {string} label
 */
async function cancel(path, label) {
  const endpoint = path.replace(/\/branches(\/[^/]+)$/, "/endpoints$1");
  const application = `varve console ${label}`;
  const ended = await call("POST", `${endpoint}/clients/end`, { application });
  if (ended.length === 0) throw new Error("the statements have ended, or have not begun yet");
}

/** @param {Place} place @param {string | null} start The moment. @param {AbortSignal} signal */
export function sqlTab(place, start, signal) {
  const past = new Past(place, signal);
  const plain = { autocomplete: "off", spellcheck: "false" };
  const database = element("input", { ...plain, placeholder: "the project's" });
  const role = element("input", { ...plain, placeholder: "the owner" });
  const password = element("input", { type: "password", placeholder: "the generated one" });
  const time = element("input", { type: "datetime-local", step: "1" });
  const given = start && Date.parse(start) ? inputTime(Date.parse(start)) : "";
  time.value = given;
  const chosen = () => time.value && (time.value === given && start ? start : new Date(time.value));
  const at = () => chosen() && new Date(chosen()).toISOString();

  const note = hint();
  const explain = () =>
    fill(
      note,
      at()
        ? `This runs on a temporary copy of ${moment(at())}. Nothing that it writes is kept.`
        : "This runs on the branch as it is now. Each run is a session of its own.",
    );
  time.oninput = explain;

  const text = element("textarea", { ...plain, rows: "5", required: true, "aria-label": "SQL" });
  for (const [name, input] of Object.entries({ text, database, role })) {
    remember(input, `${name} ${branchPath(place)}`);
  }
  const stop = element("span");
  const run = element("button", { class: "primary", title: "Ctrl+Enter" }, "Run");
  const output = element("div", { class: "stack", "aria-live": "polite" });
  const settings = box(
    "fields",
    field("Moment (empty for now)", time),
    field("Database", database),
    field("Role", role),
    field("Password", password),
  );
  const controls = box("run", run, stop, explain());
  const form = element("form", { class: "card" }, settings, text, controls);
  text.onkeydown = (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) form.requestSubmit();
  };
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (run.ariaBusy === "true") return;
    run.ariaBusy = "true";
    const sql = text.value;
    fill(output);
    try {
      const path = at() ? await past.pathFor(at()) : branchPath(place);
      const label = crypto.getRandomValues(new Uint32Array(1))[0].toString(16);
      fill(stop, button("Cancel", () => cancel(path, label), "caution"));
      const outcome = await call("POST", `${path}/sql`, {
        label,
        sql,
        database: database.value || undefined,
        role: role.value || undefined,
        password: password.value || undefined,
      });
      fill(output, ...drawOutcome(outcome, sql));
    } catch (error) {
      fill(output, failure(error));
    }
    fill(stop);
    run.ariaBusy = "false";
  };
  return [form, output];
}
