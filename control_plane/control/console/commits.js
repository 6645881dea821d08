// The commits of a branch, the rows of one, and its undo.

import { branchPath, follow, url } from "./api.js";
import { ask, loss, pageOf } from "./dialogs.js";
import { box, button, element, failure, field, fill, hint, once, refresh } from "./elements.js";
import { table } from "./elements.js";
import { count, inputTime, moment, sentence } from "./words.js";

/** @typedef {import("./api.js").Place} Place */
/** @typedef {(string | null)[] | null} Values */

/**
 * @typedef {object} Writes
 * @property {string} table
 * @property {number} inserts
 * @property {number} updates
 * @property {number} deletes
 * @property {boolean} replaced
 * @property {boolean} dropped
 *
 * @typedef {object} Commit
 * @property {string} commit
 * @property {string} time
 * @property {string} lsn
 * @property {Writes[]} tables
 * @property {boolean} writes_catalogs
 * @property {boolean} writes_large_objects
 *
 * @typedef {object} Changes The rows of one table.
 * @property {string} name
 * @property {string[]} columns
 * @property {string[]} remarks
 * @property {{old: Values, new: Values}[]} rows
 */

const COMMITS_MAX = 200;
const ROWS_MAX = 1000;
const SCRIPT_CHARACTERS_MAX = 1e6;

/** @param {Commit} commit */
function inWords({ tables, writes_catalogs, writes_large_objects }) {
  const parts = tables.map(({ table, inserts, updates, deletes, replaced, dropped }) => {
    const words = [
      replaced && "replaced",
      inserts && count(inserts, "insert"),
      updates && count(updates, "update"),
      deletes && count(deletes, "delete"),
      dropped && "dropped",
    ];
    return `${table}: ${words.filter(Boolean).join(", ") || "created"}`;
  });
  const others = [writes_catalogs && "system catalogs", writes_large_objects && "large objects"];
  return [...parts, ...others].filter(Boolean).join("; ");
}

/**
 * A query string without the parameters that are empty.
 * @param {Record<string, string | null | undefined>} parameters
 */
function search(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value);
  return `?${given.map(([name, value]) => url`${name}=${value ?? ""}`).join("&")}`;
}

/** @param {Place} place @param {URLSearchParams} query @param {AbortSignal} signal */
function drawList(place, query, signal) {
  const since = element("input", { type: "datetime-local", step: "1" });
  since.value = inputTime(Date.parse(query.get("since") ?? "") || Date.now() - 3600e3);
  const [name, database] = [element("input"), element("input", { placeholder: "the project's" })];
  const least = element("input", { type: "number", min: "0" });
  /** The position after the last page. */
  let after = "";
  for (const input of [since, name, database, least]) {
    input.onchange = () => {
      after = "";
      refresh();
    };
  }

  async function load() {
    /** @type {{commits: Commit[], notes: string[]}} */
    const all = { commits: [], notes: [] };
    const wanted = search({
      since: after || (since.value && new Date(since.value).toISOString()),
      table: name.value.trim(),
      database: database.value,
      min_writes: least.value,
      limit: `${COMMITS_MAX}`,
    });
    await follow(`${branchPath(place)}/commits${wanted}`, undefined, signal, ({ commit, note }) => {
      if (commit) all.commits.push(commit);
      if (note) all.notes.push(note);
    });
    return all;
  }
  function draw(/** @type {Awaited<ReturnType<typeof load>>} */ { commits, notes }) {
    const rows = commits.map((one) => {
      const href = pageOf(place, "commits") + search({ commit: one.commit, database: database.value });
      return [element("a", { href }, one.commit), moment(one.time), inWords(one)];
    });
    const next = () => {
      after = commits[commits.length - 1].lsn;
      refresh();
    };
    return [
      rows.length > 0
        ? box("result", table(["Commit", "Time", "Writes"], rows))
        : box("empty", "There is no such commit since then."),
      rows.length === COMMITS_MAX && box("buttons", button("Later commits", next)),
      ...notes.map((note) => hint(sentence(note))),
    ];
  }
  const filters = [field("Since", since), field("Table", name), field("At least so many writes", least)];
  return [box("title", ...filters, field("Database", database)), once(signal, load, draw)];
}

/** @param {Changes} changes */
function drawChanges({ name, columns, remarks, rows }) {
  const value = (/** @type {string | null} */ text, tone = "") =>
    element("span", { class: text === null ? "null" : tone }, text ?? "NULL");
  const cells = rows.map(({ old, new: now }) => {
    if (!old) return ["+", ...(now ?? []).map((text) => value(text, "added"))];
    if (!now) return ["−", ...old.map((text) => value(text, "removed"))];
    const both = (/** @type {string | null} */ text, /** @type {number} */ at) =>
      text === old[at]
        ? value(text)
        : element("span", {}, value(old[at], "removed"), " → ", value(text, "added"));
    return ["~", ...now.map(both)];
  });
  return [
    element("h2", {}, name),
    ...remarks.map((remark) => hint(sentence(remark))),
    rows.length > 0 && box("result", table(["", ...columns], cells)),
  ];
}

/** @param {Place} place @param {string} commit @param {string | undefined} database */
function undo(place, commit, database) {
  const path = branchPath(place) + url`/commits/${commit}/undo`;
  const merge = element("input", { type: "checkbox" });
  const script = box("stack");
  async function showScript() {
    let text = "";
    const isWhole = await follow(path, { database, merge: merge.checked }, undefined, ({ sql }) => {
      text += sql ?? "";
      return text.length < SCRIPT_CHARACTERS_MAX;
    }).catch((error) => void fill(script, failure(error)));
    if (isWhole) fill(script, element("pre", { class: "log", tabindex: "0" }, text));
    if (isWhole === false) fill(script, hint(`It is too long: 'varve undo ${commit}' prints it.`));
  }
  const { name } = place.branch;
  const content = [
    loss(`This reverts its rows on ${name}, or changes nothing. Other writers wait meanwhile.`),
    element("label", { class: "check" }, merge, "In rows that were updated since, revert what is left"),
    button("Show the SQL", showScript),
    script,
  ];
  ask(`Undo ${commit}`, content, ["Undo commit", "danger"], async () => {
    let rows = 0;
    await follow(path, { database, merge: merge.checked, apply: true }, undefined, ({ counts }) => {
      if (counts) rows += counts.inserted + counts.updated + counts.deleted;
    });
    return `The commit is undone, which has written ${count(rows, "row")}.`;
  });
}

/** @param {Place} place @param {string} commit @param {string | undefined} database @param {AbortSignal} signal */
function drawCommit(place, commit, database, signal) {
  async function load() {
    /** @type {{tables: Changes[], notes: string[]}} */
    const all = { tables: [], notes: [] };
    let rows = 0;
    const path = branchPath(place) + url`/commits/${commit}` + search({ database });
    const isWhole = await follow(path, undefined, signal, ({ commit, table, row, note }) => {
      if (commit) all.notes.push(`on ${moment(commit.time)}: ${inWords(commit)}`);
      if (note) all.notes.push(note);
      if (table) all.tables.push({ ...table, name: table.new_name ?? table.old_name, rows: [] });
      if (row) all.tables[all.tables.length - 1].rows.push(row);
      return !row || ++rows < ROWS_MAX;
    });
    if (!isWhole) all.notes.push(`these are its first rows: 'varve show ${commit}' prints all`);
    return all;
  }
  const draw = (/** @type {Awaited<ReturnType<typeof load>>} */ { tables, notes }) => [
    ...notes.map((note) => hint(sentence(note))),
    ...tables.flatMap(drawChanges),
  ];
  const action = button("Undo…", () => undo(place, commit, database), "caution");
  return [box("title", element("h2", {}, `Commit ${commit}`), action), once(signal, load, draw)];
}

/** @param {Place} place @param {URLSearchParams} query @param {AbortSignal} signal */
export function commitsTab(place, query, signal) {
  const commit = query.get("commit");
  const database = query.get("database") ?? undefined;
  return commit ? drawCommit(place, commit, database, signal) : drawList(place, query, signal);
}
