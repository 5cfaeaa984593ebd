// Sign one call of an `open_to_all` command with your own key, and submit it, as docs/reference/transactions.md specifies.
//   node sign_call.mjs KEY_FILE GENESIS_HASH URL[,URL...] COMMAND [ARGUMENT...]
// KEY_FILE has an Ed25519 key in PEM, and is created if it is missing. Each argument is JSON.
import { createHash, createPrivateKey, createPublicKey, generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

// The part of msgpack that a call needs. A node also accepts an encoding that is not the shortest.
function pack(value) {
  const head = (tag, method, size, number) => {
    const bytes = Buffer.alloc(1 + size, tag);
    bytes[method](number, 1);
    return bytes;
  };
  const sized = (tag, length, parts) => Buffer.concat([head(tag, "writeUInt32BE", 4, length), ...parts]);
  if (value === null) return Buffer.of(0xc0);
  if (typeof value === "boolean") return Buffer.of(value ? 0xc3 : 0xc2);
  if (Number.isSafeInteger(value)) return head(0xd3, "writeBigInt64BE", 8, BigInt(value));
  if (typeof value === "number") return head(0xcb, "writeDoubleBE", 8, value);
  if (typeof value === "string") return sized(0xdb, Buffer.byteLength(value), [Buffer.from(value)]);
  if (Buffer.isBuffer(value)) return sized(0xc6, value.length, [value]);
  if (Array.isArray(value)) return sized(0xdd, value.length, value.map(pack));
  return sized(0xdf, Object.keys(value).length, Object.entries(value).flat().map(pack));
}

function signCall(key, genesisHash, lane, expiresMs, command) {
  const publicKey = Buffer.from(createPublicKey(key).export({ format: "jwk" }).x, "base64url");
  const body = pack([publicKey, "", [["", lane, 1, expiresMs, pack(command)]]]);
  const digest = createHash("sha256").update(body).digest();
  const signed = Buffer.concat([Buffer.from("bftkit/replicated/transaction/2\0"), genesisHash, digest]);
  return Buffer.concat([sign(null, signed, key), body]);
}

// Always send the same bytes: the call then runs at most once, however many nodes receive it.
async function submit(urls, transaction, expiresMs) {
  let isInDoubt = false;
  for (let attempt = 0; Date.now() < expiresMs; attempt++) {
    const headers = { "Content-Type": "application/msgpack", Accept: "application/json" };
    if (process.env.BFTKIT_TOKEN) headers.Authorization = `Bearer ${process.env.BFTKIT_TOKEN}`;
    const request = { method: "POST", headers, body: transaction, redirect: "error", signal: AbortSignal.timeout(15_000) };
    const answer = await fetch(`${urls[attempt % urls.length]}/transactions`, request)
      .then((response) => response.json())
      .catch(() => null);
    if (answer?.results) return answer.results[0];
    if (answer?.status < 500 && answer.code !== "busy") {
      const isUnknown = isInDoubt || answer.code === "expired" || answer.code === "quota";
      return { error: isUnknown ? "outcome_unknown" : answer.code, detail: answer.detail };
    }
    isInDoubt = true;
    await sleep(200);
  }
  return { error: "outcome_unknown", detail: "no node has answered in time" };
}

const [keyFile, genesisHash, urls, name, ...values] = process.argv.slice(2);
if (!name || !/^[0-9a-f]{64}$/.test(genesisHash)) {
  console.error("usage: node sign_call.mjs KEY_FILE GENESIS_HASH URL[,URL...] COMMAND [ARGUMENT...]");
  process.exit(2);
}
if (!existsSync(keyFile)) {
  const pem = generateKeyPairSync("ed25519").privateKey.export({ format: "pem", type: "pkcs8" });
  writeFileSync(keyFile, pem, { mode: 0o600, flag: "wx" });
}
const key = createPrivateKey(readFileSync(keyFile));
const expiresMs = Date.now() + 60_000;
const command = [name, ...values.map((text) => JSON.parse(text))];
const transaction = signCall(key, Buffer.from(genesisHash, "hex"), randomUUID(), expiresMs, command);
const outcome = await submit(urls.split(","), transaction, expiresMs);
console.log(JSON.stringify(outcome));
process.exitCode = "error" in outcome ? 1 : 0;
