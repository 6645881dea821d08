// The page of the API keys, for an administrator.

import { call, get, url } from "./api.js";
import { ask, loss, nameInput, showSecret } from "./dialogs.js";
import { box, button, choice, element, field, live, table } from "./elements.js";
import { moment } from "./words.js";

/** @typedef {{name: string, project?: string, own_branches: boolean, created_at: string}} Key */

/** @param {string} project */
function create(project) {
  const name = nameInput(true);
  const scope = choice([
    ["project", `The project ${project}`],
    ["own", `Only the branches that it makes in ${project}`],
    ["cluster", "The whole cluster"],
  ]);
  const content = [field("Name", name), field("It may change", scope)];
  ask("New key", content, ["Create key", "primary"], async () => {
    const made = await call("POST", "/v1/api-keys", {
      name: name.value.trim(),
      project: scope.value === "cluster" ? null : project,
      own_branches: scope.value === "own",
    });
    showSecret(`The key ${made.name}`, made.key, "It is shown only this once.");
    return "The key is ready.";
  });
}

/** @param {Key} key */
function revoke({ name, project }) {
  const content = [loss("Programs that use this key stop working.")];
  ask(`Revoke ${name}`, content, ["Revoke key", "danger"], async () => {
    await call("DELETE", url`/v1/api-keys/${name}` + (project ? url`?project=${project}` : ""));
    return `The key ${name} is revoked.`;
  });
}

/** @param {Key[]} keys */
function draw(keys) {
  if (keys.length === 0) return [box("empty", "There are no keys.")];
  const rows = keys.map((key) => [
    key.name,
    (key.own_branches ? "its own branches in " : "") + (key.project ?? "the whole cluster"),
    moment(key.created_at),
    button("Revoke…", () => revoke(key), "caution"),
  ]);
  return [box("card", table(["Key", "May change", "Created", ""], rows))];
}

/** @param {string} project The one for which new keys are made. @param {AbortSignal} signal */
export const keysPage = (project, signal) => [
  box("title", element("h1", {}, "API keys"), button("New key", () => create(project), "primary")),
  live(signal, () => get("/v1/api-keys"), draw),
];
