// A wallet for examples/chain.py. It signs each payment itself, so no gateway can forge, alter or repeat one.
//   node wallet.mjs ann.wallet                      print the address; a new file gets a new key
//   node wallet.mjs ann.wallet GATEWAY TO AMOUNT    pay through a gateway, such as http://localhost:8080
import { createHash, createPrivateKey, generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { existsSync, readFileSync, writeFileSync } from "node:fs";

const [file, gateway, to, amount] = process.argv.slice(2);

async function stored(path, create) {
  if (!existsSync(path)) writeFileSync(path, await create(), { mode: 0o600, flag: "wx" });
  return readFileSync(path, "utf8").trim();
}

async function request(path, options) {
  const response = await fetch(`${gateway}/api/v1/${path}`, options);
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.detail);
  return answer;
}

const newKey = () => generateKeyPairSync("ed25519").privateKey.export({ type: "pkcs8", format: "pem" });
const key = createPrivateKey(await stored(file, newKey));
const address = Buffer.from(key.export({ format: "jwk" }).x, "base64url").toString("hex");

async function pay() {
  // The first payment pins the cluster ID. To pin it in advance, write it to ann.wallet.cluster.
  const cluster = await stored(`${file}.cluster`, async () => (await request("cluster-id")).id);
  if (![cluster, to].every((hex) => /^[0-9a-f]{64}$/.test(hex))) throw new Error("invalid address or cluster ID");
  const args = JSON.stringify({ to, amount });
  const lines = ["bftkit/transaction/2", cluster, address, randomUUID(), Date.now() + 600_000, "pay", args];
  const statement = lines.join("\n") + "\n";
  console.log(`transaction ${createHash("sha256").update(statement).digest("hex")}`);
  const body = statement + sign(null, Buffer.from(statement), key).toString("hex");
  const { height } = await request("transactions", { method: "POST", body });
  console.log(`paid ${amount} in block ${height}`);
}

if (!gateway) console.log(address);
else await pay().catch((error) => { console.error(error.message); process.exitCode = 1; });
