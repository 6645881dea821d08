// The map of a branch's layers, by key and LSN.

import { branchPath, get } from "./api.js";
import { box, card, element, fill, hint, live, table } from "./elements.js";
import { count, lsnNumber, size } from "./words.js";

/**
 * @typedef {object} Layer
 * @property {string} name
 * @property {number} bytes
 * @property {string} first_key
 * @property {string} last_key
 * @property {string} min_lsn
 * @property {string} max_lsn
 * @property {boolean} is_merged
 *
 * @typedef {{layers: Layer[], count: number, ingest_lsn: string}} LayerMap
 */

const LISTED_MAX = 100;

/**
 * Gives the bounds equal distances. Keys and LSNs are spread so unevenly that a true scale would
 * show most layers as lines.
 * @template Bound @param {Bound[]} sorted
 * @returns {(first: Bound, last: Bound) => string[]} Where a range begins, and its length.
 */
function scale(sorted) {
  const ranks = new Map([...new Set(sorted)].map((bound, rank) => [bound, rank]));
  return (first, last) => {
    const [from, to] = [first, last].map((bound) => ranks.get(bound) ?? 0);
    return [from, to - from + 1].map((cells) => `${(100 * cells) / ranks.size}%`);
  };
}

/** @param {Layer} layer */
const kind = (layer) => (layer.is_merged ? "merged" : "fresh");

/** @param {Layer[]} layers */
function drawMap(layers) {
  const keys = scale(layers.flatMap((layer) => [layer.first_key, layer.last_key]).sort());
  const bounds = layers.flatMap((layer) => [layer.min_lsn, layer.max_lsn].map(lsnNumber));
  const lsns = scale(bounds.sort((a, b) => a - b));
  const caption = hint("Point at a layer for its bounds.");
  const tiles = layers.map((layer) => {
    const tile = box(`tile ${kind(layer)}`);
    const style = tile.style;
    [style.left, style.width] = keys(layer.first_key, layer.last_key);
    [style.bottom, style.height] = lsns(lsnNumber(layer.min_lsn), lsnNumber(layer.max_lsn));
    tile.onpointerenter = () =>
      fill(caption, `${layer.name}: ${size(layer.bytes)}, ${layer.min_lsn} to ${layer.max_lsn}`);
    return tile;
  });
  const label = "The layers by key and LSN. The table below has the same.";
  const area = element("div", { class: "area", role: "img", "aria-label": label }, ...tiles);
  const legend = box(
    "legend",
    element("span", { class: "fresh" }, "as written from memory"),
    element("span", { class: "merged" }, "merged"),
  );
  return [box("map", box("upward", "LSN →"), area, box("across", "Key →")), legend, caption];
}

/** @param {LayerMap} map */
function drawLayers({ layers, count: total, ingest_lsn }) {
  if (layers.length === 0) {
    return [box("empty", "This branch has no layers of its own yet, and reads its parent's.")];
  }
  const bytes = layers.reduce((sum, layer) => sum + layer.bytes, 0);
  const part = layers.length < total ? `The largest ${layers.length} of ` : "";
  const summary = hint(
    `${part}${count(total, "layer")}, ${size(bytes)}. The WAL is applied up to ${ingest_lsn}. ` +
      "The axes show the order of the bounds, and not their distances.",
  );
  const newest = [...layers].sort((a, b) => lsnNumber(b.max_lsn) - lsnNumber(a.max_lsn));
  const rows = newest.slice(0, LISTED_MAX).map((layer) => {
    const { name, min_lsn, max_lsn, first_key, last_key } = layer;
    const codes = [name, min_lsn, max_lsn, first_key, last_key];
    return [size(layer.bytes), ...codes.map((text) => element("code", {}, text))];
  });
  const columns = ["Size", "Name", "From LSN", "To LSN", "First key", "Last key"];
  return [
    card("Layers by key and LSN", summary, ...drawMap(layers)),
    card("The newest layers", table(columns, rows)),
  ];
}

/** @param {import("./api.js").Place} place @param {AbortSignal} signal */
export const layersTab = (place, signal) => [
  live(signal, () => get(`${branchPath(place)}/layers`), drawLayers),
];
