// Call, query and follow till.py from Node.js 20, without dependencies:
//   bftkit testnet new net --application till:Till && bftkit up net --detach && (bftkit gateway &)
//   TOKEN=$(bftkit gateway token add node) node till.mjs http://127.0.0.1:8080
const api = `${process.argv[2]}/api/v1`;

async function request(path, { headers, ...options } = {}) {
  headers = { Authorization: `Bearer ${process.env.TOKEN}`, "Content-Type": "application/json", ...headers };
  const response = await fetch(api + path, { headers, ...options });
  if (!response.ok) throw new Error((await response.json()).detail);
  return response;
}

// An idempotency key makes it safe to retry a command after any failure: it is executed only once.
const body = JSON.stringify({ item: "tea", count: 2 });
const sale = { method: "POST", body, headers: { "Idempotency-Key": crypto.randomUUID() } };
const { height } = await (await request("/commands/sell", sale)).json();
await request("/commands/sell", sale);
console.log("total", (await (await request("/queries/total?item=tea")).json()).result);

const events = await request(`/events?after=${height - 1}`);
let rest = "";
for await (const text of events.body.pipeThrough(new TextDecoderStream())) {
  const lines = (rest + text).split("\n");
  rest = lines.pop();
  for (const line of lines.filter((line) => line.startsWith("data: "))) {
    const message = JSON.parse(line.slice(6));
    if (message.type === "problem") throw new Error(`${message.detail}: resume after ${message.after}`);
    if (message.type === "event") console.log(message.kind, JSON.stringify(message.data));
  }
}
