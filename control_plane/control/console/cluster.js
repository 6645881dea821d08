// The page of the cluster: its problems, plan, nodes and quorum, and how far the WAL has come.

import { get } from "./api.js";
import { badge, box, card, element, hint, live, table } from "./elements.js";
import { lsnNumber, sentence, size } from "./words.js";

/**
 * @typedef {{subject: string, what: string, reason: string}} Step
 * @typedef {{node_id: number, commit_lsn: string, flush_lsn: string, archived_lsn: string}} Copy
 *
 * @typedef {object} Timeline
 * @property {string} branch
 * @property {Copy[]} safekeepers
 * @property {Record<string, string | undefined> | null} pageserver
 *
 * @typedef {object} Host
 * @property {string} name
 * @property {string} address
 * @property {string[]} roles
 * @property {string} state
 * @property {string} [zone]
 * @property {string} [version]
 * @property {number} endpoints
 * @property {boolean} running
 * @property {boolean} in_control
 *
 * @typedef {object} Status
 * @property {string[]} problems
 * @property {{message: string, process: string}[]} [notices]
 * @property {{actions?: Step[], waiting?: Step[]}} [plan]
 * @property {Host[]} [nodes]
 * @property {{id: string, role: string, running: boolean, node?: string}[]} processes
 * @property {Timeline[]} timelines
 *
 * @typedef {{node_id: number, state: string}} Member
 */

const TIMELINES_MAX = 100;

const upBadge = (/** @type {boolean} */ isUp) =>
  isUp ? badge("running", "good") : badge("down", "bad");

/**
 * Each message says what to do.
 * @param {Status} status
 */
function drawProblems({ problems, notices = [] }) {
  return card(
    "Problems",
    problems.length === 0 && element("p", {}, badge("healthy", "good"), " There is nothing to do."),
    ...problems.map((message) => element("p", { class: "failure" }, sentence(message))),
    ...notices.map(({ message, process }) => hint(`Note on ${process}: ${message}.`)),
  );
}

/** @param {Status} status */
function drawPlan({ plan: { actions = [], waiting = [] } = {} }) {
  const row = (/** @type {string} */ state) => (/** @type {Step} */ step) =>
    [badge(state, "busy"), step.subject || "the cluster", step.what, step.reason];
  const rows = [...actions.map(row("doing")), ...waiting.map(row("waiting"))];
  const content = table(["State", "For", "What", "Why"], rows);
  return card("Planner", rows.length > 0 ? content : hint("All is where it should be."));
}

/** @param {Status} status */
function drawNodes({ nodes = [], processes }) {
  if (nodes.length === 0) {
    const rows = processes.filter(({ role }) => !["compute", "safekeeper"].includes(role));
    const cells = rows.map(({ id, running }) => [id, upBadge(running)]);
    return card("Nodes", hint("All runs on this machine."), table(["Process", "State"], cells));
  }
  const rows = nodes.map((node) => [
    node.in_control ? `${node.name} (in control)` : node.name,
    node.running && node.state !== "active" ? badge(node.state, "busy") : upBadge(node.running),
    node.zone ? `${node.address}, zone ${node.zone}` : node.address,
    node.roles.join(", "),
    `${node.endpoints}`,
    node.version,
  ]);
  return card("Nodes", table(["Node", "State", "Address", "Roles", "Endpoints", "Version"], rows));
}

/** @param {Status} status @param {Member[]} members */
function drawQuorum({ processes }, members) {
  const rows = members.map(({ node_id, state }) => {
    const process = processes.find(({ id }) => id === `safekeeper-${node_id}`);
    const where = process?.node ? ` on ${process.node}` : "";
    return [`safekeeper-${node_id}${where}`, upBadge(process?.running ?? false), state];
  });
  const need = hint("A commit waits until a majority of them has it on disk.");
  return card("Quorum", need, table(["Safekeeper", "State", "Standing"], rows));
}

/** @param {Timeline} timeline */
function walRow({ branch, safekeepers, pageserver }) {
  const highest = (/** @type {string[]} */ lsns) =>
    lsns.reduce((a, b) => (lsnNumber(b) > lsnNumber(a) ? b : a), "0/0");
  const commit = highest(safekeepers.map((copy) => copy.commit_lsn));
  function position(/** @type {string | undefined} */ lsn) {
    if (!lsn || lsn === "0/0") return box("lsn", "–");
    const lag = lsnNumber(commit) - lsnNumber(lsn);
    return box("lsn", element("code", {}, lsn), lag > 0 && hint(`${size(lag)} behind`));
  }
  return [
    branch,
    box("copies", ...safekeepers.map((copy) => position(copy.flush_lsn))),
    position(commit),
    position(pageserver?.ingest_lsn),
    position(pageserver?.disk_consistent_lsn),
    position(pageserver?.remote_consistent_lsn),
  ];
}

/** @param {Status} status */
function drawWal({ timelines }) {
  const stages = ["On each safekeeper", "Committed", "Applied", "In layers", "In the object store"];
  const rest = timelines.length - TIMELINES_MAX;
  return card(
    "How far the WAL has come",
    timelines.length > 0
      ? table(["Branch", ...stages], timelines.slice(0, TIMELINES_MAX).map(walRow))
      : hint("No branch is in use."),
    rest > 0 && hint(`'varve status' lists ${rest} more.`),
  );
}

/** @param {AbortSignal} signal */
export function clusterPage(signal) {
  /** @returns {Promise<[Status, Member[] | null]>} Without a store the status still answers. */
  const load = () => Promise.all([get("/v1/status"), get("/v1/safekeepers").catch(() => null)]);
  const content = live(signal, load, ([status, members]) => [
    drawProblems(status),
    box("columns", drawNodes(status), members && drawQuorum(status, members)),
    drawWal(status),
    drawPlan(status),
  ]);
  return [box("title", element("h1", {}, "Cluster")), content];
}
