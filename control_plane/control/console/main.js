// The frame of the console: the login, the header, and which page an address means.

import { get, isLoggedIn, projectOfKey, setKey, url } from "./api.js";
import { branchPage } from "./branch.js";
import { clusterPage } from "./cluster.js";
import { createProject } from "./dialogs.js";
import { box, button, choice, element, failure, field, fill, hint, loading } from "./elements.js";
import { keysPage } from "./keys.js";
import { treePage } from "./tree.js";

const header = /** @type {HTMLElement} */ (document.querySelector("header"));
const main = /** @type {HTMLElement} */ (document.querySelector("main"));
const PROJECTS_MAX = 1000;

/** Ends what the page that is shown keeps doing. */
let page = new AbortController();
/** The project that was shown last. */
let project = "default";

const prefersDark = matchMedia("(prefers-color-scheme: dark)");

/** That of the system, unless the user has chosen one. */
function applyTheme() {
  const system = prefersDark.matches ? "dark" : "light";
  document.documentElement.dataset.theme = localStorage.getItem("theme") ?? system;
}

function switchTheme() {
  const theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  localStorage.setItem("theme", theme);
  applyTheme();
}

function brand() {
  const icon = element("img", { src: "icon.svg", alt: "" });
  return element("a", { class: "brand", href: "#/" }, icon, "Varve");
}

/** @param {string} [trouble] Why the last key does not count. */
function showLogin(trouble) {
  page.abort();
  setKey(null);
  document.querySelector("dialog")?.close();
  const key = element("input", { type: "password", required: true, pattern: "\\s*[!-~]+\\s*" });
  const form = element(
    "form",
    { class: "card login" },
    element("h1", {}, "Log in"),
    hint("Run ", element("code", {}, "varve console"), ", or paste an API key."),
    trouble && failure(trouble),
    field("API key", key),
    element("button", { class: "primary" }, "Log in"),
  );
  form.onsubmit = (event) => {
    event.preventDefault();
    setKey(key.value.trim());
    // The page that was shown last may be closed to this key.
    if (projectOfKey()) history.replaceState(null, "", "#/");
    show();
  };
  fill(header, brand());
  fill(main, form);
  key.focus();
}

/** Without the list of projects, the pages still work. */
function projectMenu() {
  const menu = choice([[project, project]]);
  menu.ariaLabel = "Project";
  menu.onchange = () => {
    if (menu.value) location.hash = url`#/projects/${menu.value}`;
    else createProject();
    menu.value = project;
  };
  /** @param {{name: string, state: string}[]} projects */
  function offer(projects) {
    const usable = projects.filter(({ state }) => state === "active" || state === "unused");
    const names = [...new Set([project, ...usable.map(({ name }) => name)])].sort();
    const options = names.map((name) => element("option", { selected: name === project }, name));
    fill(menu, ...options, element("option", { value: "" }, "New project…"));
  }
  if (!projectOfKey()) get(`/v1/projects?limit=${PROJECTS_MAX}`).then(offer, () => {});
  return menu;
}

/** @param {string} kind The first part of the address. */
function drawHeader(kind) {
  const link = (/** @type {string} */ href, /** @type {string} */ title, isCurrent = false) =>
    element("a", { href, "aria-current": isCurrent && "page" }, title);
  const links = element(
    "nav",
    { "aria-label": "Pages" },
    link(url`#/projects/${project}`, "Branches", kind !== "cluster" && kind !== "keys"),
    !projectOfKey() && link("#/keys", "Keys", kind === "keys"),
    !projectOfKey() && link("#/cluster", "Cluster", kind === "cluster"),
  );
  const tools = [button("Theme", switchTheme, "plain"), button("Log out", showLogin, "plain")];
  fill(header, brand(), projectMenu(), links, box("tools", ...tools));
}

/** Shows the page that the address names. */
async function show() {
  const [path, search] = location.hash.slice(1).split("?");
  const query = new URLSearchParams(search);
  if (query.has("key")) {
    setKey(query.get("key"));
    // The key is not to stay in the address bar and the history.
    history.replaceState(null, "", `#${path}`);
  }
  if (!isLoggedIn()) return showLogin();

  page.abort();
  const { signal } = (page = new AbortController());
  document.querySelector("dialog")?.close();
  fill(main, loading());
  try {
    const [, kind, named, , branch, tab = ""] = path.split("/").map(decodeURIComponent);
    project = (kind === "projects" && named) || projectOfKey() || project;
    drawHeader(kind);
    document.title = `${kind === "cluster" ? "Cluster" : branch || project} · Varve`;
    let content;
    if (kind === "cluster") content = clusterPage(signal);
    else if (kind === "keys") content = keysPage(project, signal);
    else if (branch) content = await branchPage(project, branch, tab, query, signal);
    else content = treePage(project, signal);
    if (!signal.aborted) fill(main, ...content).focus({ preventScroll: true });
  } catch (error) {
    if (!signal.aborted) fill(main, failure(error), box("buttons", button("Try again", show)));
  }
}

applyTheme();
prefersDark.onchange = applyTheme;
addEventListener("hashchange", show);
addEventListener("keyrefused", () => {
  if (isLoggedIn()) showLogin("the key is wrong, revoked or has expired");
});
show();
