// Verify a chain's last block from its genesis, by the rules of docs/reference/chain-format.md.
//   node verify_chain.mjs genesis.toml headers.json      the second file is the output of `own_node.py export`
// It applies no trust period, so it assumes that more than two thirds of every past validator set are still honest.
import { createHash, createPublicKey, verify } from "node:crypto";
import { readFileSync } from "node:fs";

function check(condition, problem) {
  if (!condition) throw new Error(problem);
}

// The encoding. Each function also checks the type and the limits of its value (rule 1).
function integer(value, highest = 2n ** 53n - 1n) {
  check((typeof value === "bigint" || Number.isSafeInteger(value)) && value <= highest, "invalid integer");
  const encoded = Buffer.alloc(8);
  encoded.writeBigUInt64BE(BigInt(value));
  return encoded;
}
const sized = (data) => Buffer.concat([integer(data.length), data]);
const list = (items) => Buffer.concat([integer(items.length), ...items]);
function bytes(hex, least = 32, most = least) {
  check(typeof hex === "string" && new RegExp(`^([0-9a-f]{2}){${least},${most}}$`).test(hex), "invalid bytes");
  return sized(Buffer.from(hex, "hex"));
}
function string(text, most = 256) {
  check(typeof text === "string" && text.isWellFormed() && [...text].length <= most, "invalid string");
  return sized(Buffer.from(text));
}
const encode = (label, ...values) => Buffer.concat([string(`bftkit/chain/${label}`), ...values]);
const hash = (label, ...values) => createHash("sha256").update(encode(label, ...values)).digest("hex");
const optional = (value, encoder) => list(value === null ? [] : [encoder(value)]);
const engine = ({ name, options }) => Buffer.concat([string(name), string(options, 1024)]);
const ascends = (pairs) => pairs.every(([key], at) => at === 0 || pairs[at - 1][0] < key);
const total = (stakes) => stakes.reduce((sum, [, power]) => sum + BigInt(power), 0n);
function validatorSet({ stakes }) {
  check(stakes.length >= 1 && stakes.length <= 256 && ascends(stakes) && total(stakes) <= 2n ** 60n, "invalid set");
  check(stakes.every(([key, power]) => power >= 1 && isStrictPoint(key)), "invalid validator");
  // A power of 2^53 or more must be a decimal string, because JSON.parse rounds such a number.
  const exact = (power) => (typeof power === "string" ? BigInt(power) : power);
  return list(stakes.map(([key, power]) => list([bytes(key), integer(exact(power), 2n ** 60n)])));
}

// OpenSSL accepts points that libsodium refuses: those of small order, and those with a non-canonical encoding.
const P = 2n ** 255n - 19n;
const Y8 = 0x05fc536d880238b13933c6d305acdfd5f098eff289f4c345b027b2c28f95e826n;
function isStrictPoint(hex) {
  const y = BigInt(`0x${Buffer.from(hex, "hex").reverse().toString("hex")}`) % 2n ** 255n;
  return y < P && ![0n, 1n, P - 1n, Y8, P - Y8].includes(y);
}
function isSigned(key, data, signature) {
  const jwk = { kty: "OKP", crv: "Ed25519", x: Buffer.from(key, "hex").toString("base64url") };
  const isValid = verify(null, data, createPublicKey({ key: jwk, format: "jwk" }), bytes(signature, 64).subarray(8));
  return isValid && isStrictPoint(signature.slice(0, 64));
}

// Read the file as `write_genesis` writes it, with one value on each line, and return the first trusted state.
function readGenesis(text) {
  const g = { parent_hash: "", excluded: [] };
  const validators = { stakes: [] };
  for (const [, name, value] of text.matchAll(/^(\w+) = (.+)$/gm)) {
    check(name !== "engine_options", "this program cannot read a genesis with engine options");
    if (name.length === 64) validators.stakes.push([name, BigInt(value)]);
    else g[name] = JSON.parse(value);
  }
  const genesisHash = hash(
    "genesis", string(g.chain_id), integer(g.initial_height), integer(g.time_ms),
    bytes(hash("validators", validatorSet(validators))), engine({ name: g.engine, options: "{}" }),
    ...[g.block_interval_ms, Number(g.empty_blocks), g.max_payload_bytes, g.evidence_max_age].map((n) => integer(n)),
    bytes(g.parent_hash, 0, 32), list(g.excluded.map((key) => bytes(key))),
  );
  return { chainId: g.chain_id, height: g.initial_height - 1, time: g.time_ms, hash: genesisHash, validators };
}

// Check one header against the trusted state, and return the next trusted state.
function accept(trusted, { header: h, certificate: { height, block_hash, votes } }) {
  const blockHash = hash(
    "header", string(h.chain_id), integer(h.height), integer(h.time_ms),
    ...[h.proposer, h.parent_hash, h.payload_hash, h.consensus_hash].map((each) => bytes(each)),
    bytes(h.app_hash, 0, 64), bytes(h.validators_hash), bytes(h.state_hash), engine(h.engine),
    string(h.engine_version), optional(h.next_validators, validatorSet), optional(h.next_engine, engine),
  );
  const rule = (number, holds) => check(holds, `block ${h.height} breaks rule ${number}`);
  rule(2, h.chain_id === trusted.chainId);
  rule(3, h.height > trusted.height && h.time_ms > trusted.time);
  rule(4, h.height !== trusted.height + 1 || h.parent_hash === trusted.hash);
  rule(5, h.validators_hash === hash("validators", validatorSet(trusted.validators)));
  rule(6, height === h.height && block_hash === blockHash);
  const powers = new Map(trusted.validators.stakes);
  const vote = encode("vote", string(h.chain_id), integer(height), bytes(blockHash));
  rule(7, ascends(votes) && votes.every(([key, signature]) => powers.has(key) && isSigned(key, vote, signature)));
  rule(7, 3n * total(votes.map(([key]) => [key, powers.get(key)])) > 2n * total(trusted.validators.stakes));
  return { ...trusted, height, time: h.time_ms, hash: blockHash, validators: h.next_validators ?? trusted.validators };
}

try {
  const [genesis, headers] = process.argv.slice(2).map((path) => readFileSync(path, "utf8"));
  const proofs = JSON.parse(headers);
  check(proofs.length > 0, "there is no header to verify");
  const last = proofs.reduce(accept, readGenesis(genesis));
  console.log(`block ${last.height} is final: ${last.hash}`);
  console.log(`engines: ${[...new Set(proofs.map(({ header }) => header.engine.name))].join(", ")}`);
  console.log(`total power: ${total(last.validators.stakes)}`);
} catch (error) {
  console.error(`refused: ${error.message}`);
  process.exitCode = 1;
}
