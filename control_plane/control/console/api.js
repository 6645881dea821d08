// Calls to the management API, and the parts of its answers that the console reads.

/**
 * @typedef {"running" | "starting" | "asleep" | "stopped"} Activity
 *
 * @typedef {object} Branch An entry of `GET /tree`.
 * @property {string} name
 * @property {string | null} parent
 * @property {string} created_at
 * @property {string} branched_at
 * @property {string | null} restored_at
 * @property {string | null} expires_at
 * @property {number} history_seconds
 * @property {number | null} stored_bytes
 * @property {boolean} protected
 * @property {boolean} schema_only
 * @property {Import} [import]
 * @property {Activity} state
 *
 * @typedef {object} Import
 * @property {"copying" | "following" | "done" | "failed"} state
 * @property {string | null} source
 * @property {{lag_millis: number, trouble: string | null} | null} progress
 *
 * @typedef {{project: string, branch: Branch}} Place A branch, and where it is.
 */

/** The name under which this tab keeps the key. No other tab or site can read it. */
const KEY = "key";

export class ApiError extends Error {
  /** @param {number} status 0 if nothing has answered. @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** @param {string | null} key `null` logs out, and forgets the text of the SQL boxes. */
export function setKey(key) {
  if (key === null) sessionStorage.clear();
  else sessionStorage.setItem(KEY, key);
}

export const isLoggedIn = () => sessionStorage.getItem(KEY) !== null;

/** The project that the key is for; `undefined` if it is for the whole cluster. */
export const projectOfKey = () => sessionStorage.getItem(KEY)?.match(/^varve_[0-9a-f]+_(.+)$/)?.[1];

/**
 * A template whose values are escaped for a URL.
 * @param {TemplateStringsArray} parts @param {string[]} values
 */
export const url = (parts, ...values) => String.raw(parts, ...values.map(encodeURIComponent));

/** @param {Place} place */
export const branchPath = ({ project, branch }) =>
  url`/v1/projects/${project}/branches/${branch.name}`;

/** @param {Place} place */
export const endpointPath = ({ project, branch }) =>
  url`/v1/projects/${project}/endpoints/${branch.name}`;

/**
 * Returns an answer that is a success, before its body is read.
 * @param {string} method @param {string} path @param {object} [body] @param {AbortSignal} [signal]
 */
async function send(method, path, body, signal) {
  const response = await fetch(path, {
    method,
    signal,
    body: body && JSON.stringify(body),
    headers: {
      Authorization: `Bearer ${sessionStorage.getItem(KEY)}`,
      "Content-Type": "application/json",
    },
    cache: "no-store",
    // What a page deletes as it closes must still arrive.
    keepalive: method === "DELETE",
  }).catch(() => {
    throw new ApiError(0, `${location.host} does not answer. 'varve status' there says why.`);
  });
  if (response.ok) return response;

  const answer = await response.json().catch(() => null);
  if (response.status === 401) dispatchEvent(new Event("keyrefused"));
  throw new ApiError(response.status, answer?.message ?? `The answer was HTTP ${response.status}.`);
}

/**
 * @param {string} method @param {string} path @param {object} [body]
 * @returns {Promise<any>} The answer's JSON.
 */
export const call = async (method, path, body) => (await send(method, path, body)).json();

/**
 * Gives `take` each line of a streamed answer, until that returns `false`.
 * @param {string} path @param {object | undefined} body Makes it a POST.
 * @param {AbortSignal | undefined} signal @param {(event: any) => boolean | void} take
 * @returns {Promise<boolean>} Whether all was taken.
 */
export async function follow(path, body, signal, take) {
  const response = await send(body ? "POST" : "GET", path, body, signal);
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let piece; reader && !(piece = await reader.read()).done; ) {
    const lines = (rest + piece.value).split("\n");
    rest = lines.pop() ?? "";
    for (const event of lines.map((line) => JSON.parse(line))) {
      if (event.error) throw new ApiError(event.error.status, event.error.message);
      if (event.end || take(event) === false) {
        reader.cancel();
        return "end" in event;
      }
    }
  }
  throw new ApiError(0, "the answer is cut short");
}

/** @param {string} path */
export const get = (path) => call("GET", path);
