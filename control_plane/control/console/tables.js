// The tables of a branch with their rows, and how its schema differs from another branch's.

import { branchPath, call, get, url } from "./api.js";
import { box, button, choice, element, field, fill, hint, once, refresh } from "./elements.js";
import { table } from "./elements.js";
import { drawResult } from "./sql.js";
import { size } from "./words.js";

/** @typedef {import("./api.js").Place} Place */

const PAGE_ROWS = 100;
/** Each row has a name as SQL needs it, a kind, estimates of rows and bytes, and the primary key. */
const TABLES = `
  SELECT format('%I.%I', nspname, relname),
    CASE relkind WHEN 'v' THEN 'view' WHEN 'm' THEN 'materialized view' ELSE 'table' END,
    nullif(reltuples, -1)::bigint, relpages * 8192::bigint,
    (SELECT string_agg(quote_ident(attname), ', ' ORDER BY array_position(conkey, attnum))
      FROM pg_constraint, pg_attribute
      WHERE conrelid = c.oid AND contype = 'p' AND attrelid = c.oid AND attnum = ANY (conkey))
  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  WHERE relkind IN ('r', 'p', 'v', 'm') AND c.oid >= 16384 AND relpersistence <> 't'
    AND NOT relispartition
  ORDER BY 1`;

/**
 * Runs one query as the owner.
 * @param {Place} place @param {string} database @param {string} query
 * @returns {Promise<import("./sql.js").Result>}
 */
async function read(place, database, query) {
  const sql = `SET TRANSACTION READ ONLY; SET search_path = pg_catalog; ${query}`;
  const request = { sql, database: database || undefined };
  const { results, error } = await call("POST", `${branchPath(place)}/sql`, request);
  if (error) throw new Error(error.message);
  return results[2];
}

/**
 * A menu that begins with the project's own database. Without the others, the page still works.
 * @param {Place} place
 */
function databaseMenu(place) {
  const menu = choice([["", "the project's"]]);
  const offer = (/** @type {{name: string}[]} */ all) =>
    menu.append(...all.map(({ name }) => element("option", { value: name }, name)));
  get(`${branchPath(place)}/databases`).then(offer, () => {});
  menu.addEventListener("change", refresh);
  return menu;
}

/** @param {Place} place @param {AbortSignal} signal */
export function tablesTab(place, signal) {
  const database = databaseMenu(place);
  const rows = box("stack");
  database.addEventListener("change", () => fill(rows));

  /** @param {string} name @param {string | null} key @param {number} offset */
  async function show(name, key, offset) {
    const order = key ? `ORDER BY ${key}` : "";
    const query = `SELECT * FROM ${name} ${order} LIMIT ${PAGE_ROWS} OFFSET ${offset}`;
    const result = await read(place, database.value, query);
    const hasMore = result.row_count === PAGE_ROWS || result.rows.length < result.row_count;
    const title = box(
      "title",
      element("h2", {}, name),
      hint(`from row ${offset + 1}`, !key && ", in no certain order"),
      offset > 0 && button("Previous", () => show(name, key, Math.max(offset - PAGE_ROWS, 0))),
      hasMore && button("Next", () => show(name, key, offset + Math.max(result.rows.length, 1))),
    );
    fill(rows, title, drawResult(result)).scrollIntoView({ block: "nearest" });
  }

  function draw(/** @type {import("./sql.js").Result} */ { rows, row_count }) {
    if (row_count === 0) return [box("empty", "This database has no tables.")];
    const cells = rows.map(([name, kind, count, bytes, key]) => [
      button(`${name}`, () => show(`${name}`, key, 0), "link"),
      kind,
      count && Number(count).toLocaleString(),
      count && size(Number(bytes)),
    ]);
    const rest = rows.length < row_count && hint(`${rows.length} of ${row_count} are shown.`);
    return [box("result", table(["Name", "Kind", "Estimated rows", "Size"], cells), rest)];
  }
  const list = once(signal, () => read(place, database.value, TABLES), draw);
  return [box("title", field("Database", database)), list, rows];
}

/** @param {{diff: string, database: string}} answer */
function drawDiff({ diff, database }) {
  if (!diff) return [box("empty", `The database ${database} has the same schema on both.`)];
  /** @type {Record<string, string>} */
  const tones = { "+": "added", "-": "removed", "@": "hint" };
  const text = element("pre", { class: "log", tabindex: "0", "aria-label": "Difference" });
  for (const line of diff.split("\n")) {
    text.append(element("span", { class: tones[line[0]] }, `${line}\n`));
  }
  return [text];
}

/** @param {Place} place @param {AbortSignal} signal */
export function diffTab(place, signal) {
  const { name, parent } = place.branch;
  const database = databaseMenu(place);
  const base = choice([[parent ?? "", parent ?? "choose a branch"]]);
  const offer = (/** @type {{name: string}[]} */ all) => {
    const others = all.filter((other) => other.name !== name && other.name !== parent);
    base.append(...others.map((other) => element("option", {}, other.name)));
  };
  get(url`/v1/projects/${place.project}/tree`).then(offer, () => {});
  base.addEventListener("change", refresh);

  async function load() {
    const query = url`base=${base.value}` + (database.value && url`&database=${database.value}`);
    return base.value ? get(`${branchPath(place)}/diff?${query}`) : null;
  }
  const menus = box("title", field("Compared with", base), field("Database", database));
  return [menus, once(signal, load, (answer) => (answer ? drawDiff(answer) : []))];
}
