// Gateway requests. URLs are relative, so the gateway can be mounted under any prefix.

const TIMEOUT_MS = { read: 10_000, control: 60_000 };

const TOKEN_KEY = `bftkit token ${location.pathname}`;

export const setToken = (token) => sessionStorage.setItem(TOKEN_KEY, token);

/** Discard the stored token and return whether there was one. */
export function forgetToken() {
  const hadOne = sessionStorage.getItem(TOKEN_KEY) !== null;
  sessionStorage.removeItem(TOKEN_KEY);
  return hadOne;
}

/** Move a token from the URL fragment, which no server receives, into this tab's storage. */
export function takeToken() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token === null) return;
  if (/^[!-~]+$/.test(token)) setToken(token);
  history.replaceState(null, "", location.pathname + location.search);
}

/** An error response from the gateway. */
export class Refusal extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

async function request(method, path, timeout) {
  const token = sessionStorage.getItem(TOKEN_KEY);
  const headers = token === null ? {} : { Authorization: `Bearer ${token}` };
  const response = await fetch(`api/v1/${path}`, { method, headers, signal: AbortSignal.timeout(timeout) });
  if (response.ok) return response;
  const isProblem = response.headers.get("Content-Type")?.includes("json");
  const problem = isProblem ? await response.json() : {};
  throw new Refusal(response.status, problem.detail ?? `status ${response.status}`);
}

export const readCluster = async () => (await request("GET", "cluster", TIMEOUT_MS.read)).json();

export const control = (path) => request("POST", `control/${path}`, TIMEOUT_MS.control);
