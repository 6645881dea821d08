// What pages are built from. Text only ever becomes a text node, never markup.

import { reason } from "./words.js";

/** @typedef {Node | string | false | null | undefined} Content */

const REFRESH_MILLIS = 3000;
const NOTICE_MILLIS = 6000;

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Record<string, string | boolean | null | undefined>} attributes
 * @param {Content[]} content
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function element(tag, attributes = {}, ...content) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === true) made.setAttribute(name, "");
    else if (typeof value === "string") made.setAttribute(name, value);
  }
  return fill(made, ...content);
}

/**
 * Replaces what is in `parent`.
 * @template {Element} Parent @param {Parent} parent @param {Content[]} content
 */
export function fill(parent, ...content) {
  parent.replaceChildren(.../** @type {(Node | string)[]} */ (content.filter(Boolean)));
  return parent;
}

/** @param {string} name @param {Content[]} content */
export const box = (name, ...content) => element("div", { class: name }, ...content);

/** @param {Content[]} content */
export const hint = (...content) => element("p", { class: "hint" }, ...content);

/** @param {string} text @param {"good" | "busy" | "bad" | "quiet"} tone */
export const badge = (text, tone) => element("span", { class: `badge ${tone}` }, text);

/** @param {import("./api.js").Activity} state */
export const stateBadge = (state) =>
  badge(state, state === "running" ? "good" : state === "starting" ? "busy" : "quiet");

/** @param {string} title @param {Content[]} content */
export const card = (title, ...content) =>
  element("section", { class: "card" }, element("h2", {}, title), ...content);

/** @param {string} label @param {HTMLElement} input */
export const field = (label, input) => element("label", {}, element("span", {}, label), input);

/** @param {unknown} error */
export const failure = (error) => element("p", { class: "failure", role: "alert" }, reason(error));

export const loading = () => element("p", { class: "loading", role: "status" }, "Loading…");

/** @param {[string, Content][]} entries Those without content are left out. */
export function facts(entries) {
  const parts = entries.map(([name, value]) =>
    value ? [element("dt", {}, name), element("dd", {}, value)] : [],
  );
  return element("dl", {}, ...parts.flat());
}

/** @param {string[]} columns @param {Content[][]} rows */
export function table(columns, rows) {
  const row = (/** @type {"th" | "td"} */ tag, /** @type {Content[]} */ cells) =>
    element("tr", {}, ...cells.map((cell) => element(tag, {}, cell)));
  const head = element("thead", {}, row("th", columns));
  const body = element("tbody", {}, ...rows.map((cells) => row("td", cells)));
  return element("div", { class: "scroll", tabindex: "0" }, element("table", {}, head, body));
}

/** @param {[string, string][]} options Values and their names. @param {string} [chosen] */
export function choice(options, chosen) {
  const entries = options.map(([value, name]) =>
    element("option", { value, selected: value === chosen }, name),
  );
  return element("select", {}, ...entries);
}

/**
 * Says something for a few seconds.
 * @param {string} text @param {string} [tone]
 */
export function notify(text, tone = "") {
  const notice = box(`notice ${tone}`, text);
  document.getElementById("notices")?.replaceChildren(notice);
  setTimeout(() => notice.remove(), tone ? 2 * NOTICE_MILLIS : NOTICE_MILLIS);
}

/**
 * A button that shows when it is busy, and tells if `action` fails.
 * @param {string} label @param {() => unknown} action @param {string} [kind]
 */
export function button(label, action, kind = "") {
  const made = element("button", { type: "button", class: kind, "data-focus": label }, label);
  made.addEventListener("click", async () => {
    if (made.ariaBusy === "true") return;
    made.ariaBusy = "true";
    try {
      await action();
    } catch (error) {
      notify(reason(error), "bad");
    }
    made.ariaBusy = "false";
  });
  return made;
}

/** Has all that is shown loaded again. */
export const refresh = () => dispatchEvent(new Event("changed"));

/**
 * Redraws `parent`. The focus stays on the element with the same `data-focus`.
 * @param {HTMLElement} parent @param {Content[]} content
 */
export function redraw(parent, content) {
  const active = document.activeElement;
  const focused = parent.contains(active) && active?.getAttribute("data-focus");
  fill(parent, ...content);
  const next = focused && parent.querySelector(`[data-focus="${CSS.escape(focused)}"]`);
  if (next instanceof HTMLElement) next.focus({ preventScroll: true });
}

/**
 * An element that shows what `load` returns, and keeps it current until `signal` ends that. If a
 * later load fails, the last answer stays, below the error.
 * @template Data
 * @param {AbortSignal} signal @param {() => Promise<Data>} load
 * @param {(data: Data) => Content[]} draw
 * @param {{polls?: boolean}} options Without polling it loads again only after a change.
 */
export function live(signal, load, draw, { polls = true } = {}) {
  const [trouble, content] = [box("trouble"), box("stack", loading())];
  let [shown, turn, timer] = ["", 0, 0];

  async function update() {
    const own = ++turn;
    const isCurrent = () => own === turn && !signal.aborted;
    clearTimeout(timer);
    try {
      const data = await load();
      if (!isCurrent()) return;
      const text = JSON.stringify(data);
      if (text !== shown) redraw(content, draw(data));
      shown = text;
      fill(trouble);
    } catch (error) {
      if (!isCurrent()) return;
      if (!shown) fill(content);
      if (trouble.textContent !== reason(error)) fill(trouble, failure(error));
    }
    if (!polls) return;
    // A tab that nobody looks at asks nothing.
    timer = setTimeout(() => isCurrent() && !document.hidden && update(), REFRESH_MILLIS);
  }

  addEventListener("changed", update, { signal });
  document.addEventListener("visibilitychange", () => polls && !document.hidden && update(), {
    signal,
  });
  update();
  return box("live", trouble, content);
}

/**
 * As `live`, for what must be asked of Postgres. Polling would keep the endpoint awake.
 * @template Data
 * @param {AbortSignal} signal @param {() => Promise<Data>} load
 * @param {(data: Data) => Content[]} draw
 */
export const once = (signal, load, draw) => live(signal, load, draw, { polls: false });
