// What an endpoint does: its load in the last hour, its costliest statements, and what runs now.

import { call, endpointPath, get, url } from "./api.js";
import { ask, loss } from "./dialogs.js";
import { badge, box, button, card, choice, element, field, hint, live } from "./elements.js";
import { once, refresh, table } from "./elements.js";
import { count, sentence, size } from "./words.js";

/**
 * @typedef {import("./api.js").Place} Place
 * @typedef {"cpu_millicores" | "sessions" | "wal_bytes_per_second"} Figure
 * @typedef {Record<Figure | "time", number>} Sample
 * @typedef {{database: string, role: string, query: string}} Statement
 * @typedef {Statement & Record<"share" | "total_millis" | "mean_millis" | "calls", number>} Cost
 * @typedef {Statement & {pid: number, seconds: number, state: string, blocked_by: number[]}} Session
 * @typedef {{statements: Cost[], running: Session[], warning: string | null}} Top
 */

const SVG = "http://www.w3.org/2000/svg";
const HOUR = 3600;
const SAMPLE_SECONDS = 10;
/** @type {[Figure, string, (value: number) => string][]} */
const GRAPHS = [
  ["cpu_millicores", "CPU", (value) => `${(value / 1000).toFixed(2)} cores`],
  ["sessions", "Sessions", String],
  ["wal_bytes_per_second", "WAL", (value) => `${size(value)}/s`],
];

const time = (/** @type {number} */ millis) =>
  millis < 1000 ? `${millis.toFixed(millis < 10 ? 2 : 0)} ms` : `${(millis / 1000).toFixed(1)} s`;

const statement = (/** @type {string} */ text) => element("pre", { class: "statement" }, text);

/**
 * One bar for each sample. There is none where the endpoint has slept.
 * @param {Sample[]} samples
 */
function drawLoad(samples) {
  const start = Math.max(Date.now() / 1000, ...samples.map((sample) => sample.time)) - HOUR;
  const graphs = GRAPHS.map(([figure, title, inWords]) => {
    const peak = Math.max(0, ...samples.map((sample) => sample[figure]));
    const bars = samples.map((sample) => {
      const height = 1 + (99 * sample[figure]) / (peak || 1);
      return `M${sample.time - start} 100v-${height}h-${SAMPLE_SECONDS + 1}V100`;
    });
    const graph = document.createElementNS(SVG, "svg");
    const attributes = { class: "graph", viewBox: `0 0 ${HOUR} 100`, preserveAspectRatio: "none" };
    Object.entries(attributes).forEach(([name, value]) => graph.setAttribute(name, value));
    graph.appendChild(document.createElementNS(SVG, "path")).setAttribute("d", bars.join(""));
    const legend = ["an hour ago", `peak: ${inWords(peak)}`, "now"].map((text) => hint(text));
    return card(title, graph, box("ends", ...legend));
  });
  return [box("columns graphs", ...graphs)];
}

/** @param {Top} top @param {(session: Session) => void} end */
function drawTop({ statements, running, warning }, end) {
  const costs = statements.map((one) => [
    `${Math.round(100 * one.share)}%`,
    time(one.total_millis),
    one.calls.toLocaleString(),
    time(one.mean_millis),
    `${one.role} in ${one.database}`,
    statement(one.query),
  ]);
  const sessions = running.map((one) => {
    const blocked = running.filter((other) => other.blocked_by.includes(one.pid)).length;
    const state = box(
      "buttons",
      one.blocked_by.length ? badge(`blocked by ${one.blocked_by.join(", ")}`, "busy") : one.state,
      blocked > 0 && badge(`blocks ${count(blocked, "session")}`, "bad"),
    );
    const ending = button("End…", () => end(one), "caution");
    return [`${one.pid}`, time(1000 * one.seconds), state, one.role, statement(one.query), ending];
  });
  return [
    card(
      "Running now",
      sessions.length
        ? table(["Id", "For", "State", "Role", "Statement", ""], sessions)
        : hint("Nothing."),
    ),
    card(
      "The costliest statements",
      costs.length
        ? table(["Share", "Total", "Calls", "Mean", "By", "Statement"], costs)
        : hint(warning ? sentence(warning) : "No statement has been counted yet."),
    ),
  ];
}

/**
 * A menu of the numbers of a branch's endpoints. Not every key may list the replicas.
 * @param {Place} place
 */
function endpointMenu({ project, branch }) {
  const menu = choice([["0", "primary"]]);
  function offer(/** @type {{number: number}[]} */ all) {
    for (const { number } of all.slice(1)) {
      menu.append(element("option", { value: `${number}` }, `replica ${number}`));
    }
  }
  get(url`/v1/projects/${project}/endpoints?prefix=${branch.name}&limit=1`).then(offer, () => {});
  return menu;
}

/** @param {Place} place @param {AbortSignal} signal */
export function activityTab(place, signal) {
  const endpoint = endpointMenu(place);
  const sort = choice([
    ["total", "total time"],
    ["mean", "mean time"],
    ["calls", "calls"],
    ["reads", "pages read"],
  ]);
  endpoint.onchange = sort.onchange = refresh;
  const path = (/** @type {string} */ route) =>
    `${endpointPath(place)}/${route}?number=${endpoint.value}`;

  function end(/** @type {Session} */ { pid, query }) {
    const content = [statement(query), loss("Its open transaction is rolled back.")];
    ask(`End session ${pid}`, content, ["End session", "danger"], async () => {
      const ended = await call("POST", path("clients/end"), { ids: [pid] });
      return ended.length ? "The session has ended." : "It is gone, or is an administrator's.";
    });
  }
  const loadTop = () => get(`${path("top")}&limit=25&sort=${sort.value}`);
  return [
    box("title", field("Endpoint", endpoint), field("Sort by", sort), button("Refresh", refresh)),
    live(signal, () => get(path("load")), drawLoad),
    once(signal, loadTop, (top) => drawTop(top, end)),
  ];
}
