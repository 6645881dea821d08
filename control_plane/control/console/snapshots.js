// The snapshots of a project.

import { call, get, url } from "./api.js";
import { ask, nameInput } from "./dialogs.js";
import { box, button, element, field, hint, live, table } from "./elements.js";
import { moment } from "./words.js";

/**
 * @typedef {object} Snapshot An entry of `GET /snapshots`.
 * @property {string} name
 * @property {string | null} branch
 * @property {string} at
 * @property {string | null} expires_at
 * @property {boolean} scheduled
 */

/** @param {string} project @param {Snapshot} snapshot */
function branchFrom(project, snapshot) {
  const name = nameInput(true);
  const content = [hint(`A copy of the snapshot ${snapshot.name}.`), field("Name", name)];
  ask("New branch", content, ["Create branch", "primary"], async () => {
    const request = { name: name.value.trim(), at: `@${snapshot.name}` };
    await call("POST", url`/v1/projects/${project}/branches`, request);
    return `The branch ${request.name} is ready.`;
  });
}

/** @param {string} project @param {Snapshot} snapshot */
function remove(project, { name }) {
  const content = [hint("It is deleted for good. Branches that were made from it stay.")];
  ask(`Delete the snapshot ${name}?`, content, ["Delete snapshot", "danger"], async () => {
    await call("DELETE", url`/v1/projects/${project}/snapshots/${name}`);
    return `The snapshot ${name} is deleted.`;
  });
}

/** @param {string} project @param {Snapshot} snapshot */
function row(project, snapshot) {
  const { name, branch, at, expires_at, scheduled } = snapshot;
  const expiry = expires_at ? moment(expires_at) : scheduled ? "By its schedule" : "Never";
  const actions = [
    button("Branch…", () => branchFrom(project, snapshot)),
    button("Delete…", () => remove(project, snapshot)),
  ];
  return [name, branch ?? "(deleted)", moment(at), expiry, box("buttons", ...actions)];
}

/**
 * Shows nothing while the project has none.
 * @param {string} project @param {AbortSignal} signal
 */
export const snapshotList = (project, signal) =>
  live(
    signal,
    () => get(url`/v1/projects/${project}/snapshots`),
    (/** @type {Snapshot[]} */ all) => {
      const rows = all.map((snapshot) => row(project, snapshot)).reverse();
      const columns = ["Snapshot", "Branch", "Time", "Expires", ""];
      return rows.length === 0 ? [] : [element("h2", {}, "Snapshots"), table(columns, rows)];
    },
  );
