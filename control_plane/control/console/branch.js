// The page of one branch and its endpoint.

import { activityTab } from "./activity.js";
import { ApiError, call, endpointPath, get, url } from "./api.js";
import { commitsTab } from "./commits.js";
import { chooseMoment, createBranch, deleteBranch, pageOf, reset, stopProtected } from "./dialogs.js";
import { box, button, card, element, facts, fill, hint, live, notify } from "./elements.js";
import { refresh, stateBadge } from "./elements.js";
import { layersTab } from "./layers.js";
import { databasesTab, rolesTab, settingsTab } from "./manage.js";
import { sqlTab } from "./sql.js";
import { diffTab, tablesTab } from "./tables.js";
import { duration, lag, moment, sentence, size } from "./words.js";

/** @typedef {import("./api.js").Place} Place */
/** @typedef {import("./api.js").Branch} Branch */

const TABS = [
  ["", "Overview"],
  ["tables", "Tables"],
  ["sql", "SQL"],
  ["activity", "Activity"],
  ["commits", "Commits"],
  ["diff", "Schema diff"],
  ["roles", "Roles"],
  ["databases", "Databases"],
  ["settings", "Settings"],
  ["log", "Log"],
  ["layers", "Layers"],
];
const LOG_LINES = 500;
const STATES = {
  running: "It accepts connections.",
  starting: "It should run, and does not yet. If this lasts, the log says why.",
  asleep: "It uses no memory and no CPU. The next client wakes it.",
  stopped: "It takes no clients until it is started.",
};

/** @param {string} project @param {string} name */
async function find(project, name) {
  /** @type {Branch[]} */
  const all = await get(url`/v1/projects/${project}/tree`);
  const branch = all.find((branch) => branch.name === name);
  if (!branch) throw new ApiError(404, `the project ${project} has no branch ${name}`);
  const children = all.filter(({ parent }) => parent === name).map((child) => child.name);
  return { project, branch, children };
}

/**
 * The string is fetched only when it is wanted: that is logged, and may wake the endpoint.
 * @param {Place} place
 */
function drawConnection(place) {
  const [text, note] = [element("code", {}, "postgresql://••••••••••••"), hint()];
  async function load() {
    const { connection_string, password } = await get(`${endpointPath(place)}/connection`);
    fill(note, password === null && "The password is not one that Varve has generated: add it.");
    return connection_string;
  }
  async function copy() {
    await navigator.clipboard.writeText(await load());
    notify("The connection string is copied.");
  }
  const show = async () => fill(text, await load());
  const buttons = [button("Show", show), button("Copy", copy)];
  return card("Connection string", box("secret", text, ...buttons), note);
}

/** @param {Place} place */
function drawEndpoint(place) {
  const { state } = place.branch;
  const order = (/** @type {string} */ verb) => () =>
    call("POST", `${endpointPath(place)}/${verb}`).finally(refresh);
  const stop = place.branch.protected ? () => stopProtected(place) : order("stop");
  const buttons = box(
    "buttons",
    state !== "running" && button("Start", order("start")),
    state !== "stopped" && button(place.branch.protected ? "Stop…" : "Stop", stop),
  );
  return card("Endpoint", element("p", {}, stateBadge(state), " ", STATES[state]), buttons);
}

/** @param {Place & {children: string[]}} place */
function drawBranch(place) {
  const { project, branch } = place;
  const parentPage = url`#/projects/${project}/branches/${branch.parent ?? ""}`;
  const details = facts([
    ["Parent", branch.parent && element("a", { href: parentPage }, branch.parent)],
    ["Follows", branch.import && `${branch.import.source ?? "files"}, ${lag(branch.import)}`],
    ["Its import says", branch.import?.progress?.trouble],
    ["Created", moment(branch.created_at)],
    ["Restored", branch.restored_at && moment(branch.restored_at)],
    ["Expires", branch.expires_at && moment(branch.expires_at)],
    ["Retention", duration(branch.history_seconds)],
    ["Its own size", branch.stored_bytes !== null && size(branch.stored_bytes)],
    ["Made with", branch.schema_only && "only the schema"],
    ["Protected", branch.protected && "against deletion and reset"],
  ]);
  const isDisposable = !branch.protected && branch.name !== "main";
  const buttons = box(
    "buttons",
    button("Branch…", () => createBranch(place)),
    button("Choose a moment…", () => chooseMoment(place, Date.now())),
    isDisposable && branch.parent && button("Reset…", () => reset(place)),
    isDisposable && button("Delete…", () => deleteBranch(place, place.children), "caution"),
  );
  return card("Branch", details, buttons);
}

/** @param {Place} place @param {AbortSignal} signal */
function overviewTab(place, signal) {
  const path = endpointPath(place);
  const drawProblems = (/** @type {{message: string}[]} */ problems) =>
    problems.map(({ message }) => element("p", { class: "failure" }, sentence(message)));
  return [
    // Not every key may see them.
    live(signal, () => get(`${path}/problems`).catch(() => []), drawProblems),
    live(
      signal,
      () => find(place.project, place.branch.name),
      (current) => [box("columns", drawBranch(current), drawEndpoint(current))],
    ),
    drawConnection(place),
  ];
}

/** @param {Place} place @param {AbortSignal} signal */
function logTab(place, signal) {
  const log = element("pre", { class: "log", tabindex: "0", "aria-label": "Log", hidden: true });
  function draw(/** @type {{text: string}} */ { text }) {
    const isAtEnd = log.scrollTop + log.clientHeight >= log.scrollHeight - 4;
    fill(log, text).hidden = !text;
    if (isAtEnd) log.scrollTop = log.scrollHeight;
    return [!text && box("empty", "Postgres has logged nothing on this branch.")];
  }
  return [live(signal, () => get(`${endpointPath(place)}/log?lines=${LOG_LINES}`), draw), log];
}

/**
 * @param {string} project @param {string} name @param {string} tab
 * @param {URLSearchParams} query @param {AbortSignal} signal
 */
export async function branchPage(project, name, tab, query, signal) {
  const place = await find(project, name);
  const back = element("a", { href: url`#/projects/${project}` }, "Branches");
  const links = TABS.map(([id, title]) =>
    element("a", { href: pageOf(place, id), "aria-current": id === tab && "page" }, title),
  );
  /** @type {Record<string, () => HTMLElement[]>} */
  const tabs = {
    sql: () => sqlTab(place, query.get("at"), signal),
    tables: () => tablesTab(place, signal),
    activity: () => activityTab(place, signal),
    commits: () => commitsTab(place, query, signal),
    diff: () => diffTab(place, signal),
    roles: () => rolesTab(place, signal),
    databases: () => databasesTab(place, signal),
    settings: () => settingsTab(place, signal),
    log: () => logTab(place, signal),
    layers: () => layersTab(place, signal),
  };
  return [
    box("title", element("h1", {}, back, " / ", name)),
    element("nav", { class: "tabs", "aria-label": "Branch" }, ...links),
    ...(Object.keys(tabs).includes(tab) ? tabs[tab]() : overviewTab(place, signal)),
  ];
}
