// Requests to the gateway. Addresses are relative, so that it may be mounted under any prefix.

const TIMEOUT_MS = { read: 10_000, control: 60_000 };

const keyOf = (name) => `bftkit ${name} ${location.pathname}`;
const stored = (name) => sessionStorage.getItem(keyOf(name));

export const hasToken = () => stored("token") !== null;
export const hasSecret = () => stored("secret") !== null;
export const setToken = (token) => sessionStorage.setItem(keyOf("token"), token);

/** Move the secret from the address's fragment, which no server receives, into this tab's storage. */
export function takeSecret() {
  const secret = new URLSearchParams(location.hash.slice(1)).get("secret");
  if (secret === null) return;
  sessionStorage.setItem(keyOf("secret"), secret);
  history.replaceState(null, "", location.pathname + location.search);
}

/** The gateway has answered with a problem. */
export class Refusal extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

async function request(path, credential, timeout, options = {}) {
  const headers = { ...options.headers, ...(credential && { Authorization: `Bearer ${credential}` }) };
  const response = await fetch(`api/v1/${path}`, { ...options, headers, signal: AbortSignal.timeout(timeout) });
  if (response.ok) return response;
  const isProblem = response.headers.get("Content-Type")?.includes("json");
  const problem = isProblem ? await response.json() : {};
  throw new Refusal(response.status, problem.detail ?? `status ${response.status}`);
}

export async function readCluster() {
  return (await request("cluster", stored("token"), TIMEOUT_MS.read)).json();
}

export function control(action, name) {
  const options = { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify({ name }) };
  return request(`control/${action}`, stored("secret"), TIMEOUT_MS.control, options);
}
