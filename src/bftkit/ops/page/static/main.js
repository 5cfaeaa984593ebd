// Fetch the overview again and again, and draw it.

import { Chart } from "./charts.js";
import { byId, clock, element, number, setList, setText } from "./dom.js";
import { MARKS } from "./marks.js";

const POLL_MS = 500;
const TIMEOUT_MS = 10_000;
const SHOWN_NAMES = 5;
const SIGNS = { good: "✓", warn: "!", bad: "×", soft: "…" };
const TONES = { ready: "good", voting: "good", "not ready": "warn", heard: "warn", down: "bad", "not heard": "bad" };

const chart = new Chart();
let last = null;

function toned(tone, made) {
  made.dataset.tone = tone ?? "soft";
  return made;
}

function listed(names) {
  const more = names.length - SHOWN_NAMES;
  return names.slice(0, SHOWN_NAMES).join(", ") + (more > 0 ? ` and ${more} more` : "");
}

function node({ name, alias, state, power, height, behind, engine, problems, is_leader, is_accused }) {
  const badges = [toned(TONES[state], element("span", "state", state))];
  if (is_leader) badges.push(toned("accent", element("span", "strong leader", "leader")));
  if (is_accused) badges.push(toned("bad", element("span", "strong accused", "≠ accused")));
  const role = power == null ? null : power ? `validator, power ${number(power)}` : "full node";
  const facts = { Height: number(height), Behind: number(behind), Engine: engine ?? "–" };
  const card = element(
    "li",
    "panel node",
    element("div", "head", element("h3", "", name), element("p", "badges", ...badges)),
    element("p", "soft role", [alias, role].filter(Boolean).join(" · ")),
    element("dl", "", ...Object.entries(facts).map(([term, value]) => element("div", "", element("dt", "", term), element("dd", "", value)))),
    element("ul", "problems", ...problems.map((text) => element("li", "", text))),
  );
  return toned(is_accused ? "bad" : TONES[state], card);
}

function entry({ time, kind, title, text, witnesses }) {
  const sign = element("span", "sign", MARKS[kind].sign);
  sign.ariaHidden = "true";
  const notes = [text, witnesses.length ? `reported by ${listed(witnesses)}` : ""].map((note) => element("p", "", note));
  const made = element("li", kind, sign, element("b", "", title), element("time", "", clock(time)), ...notes);
  return toned(MARKS[kind].tone, made);
}

function block({ height, time, hash, engine, proposer, bytes, signers }) {
  const cell = (text, className = "") => element("td", className, text);
  const wide = [cell(number(bytes), "wide"), cell(listed(signers), "wide"), cell(element("code", "", hash), "wide")];
  return element("tr", "", cell(number(height)), cell(clock(time)), cell(engine), cell(proposer), ...wide);
}

function draw(overview) {
  const { tone, headline, detail } = overview.health;
  document.title = `${headline} · bftkit`;
  toned(tone, byId("health"));
  const texts = { "health-sign": SIGNS[tone], headline, detail, chain: overview.chain ?? "", engine: overview.engine ?? "–" };
  for (const [id, text] of Object.entries({ ...texts, height: number(overview.height) })) setText(byId(id), text);
  setList(byId("nodes"), overview.nodes, node);
  const entries = overview.timeline.filter(({ kind }) => byId("everything").checked || !MARKS[kind].isMinor);
  setList(byId("timeline"), entries, entry);
  byId("no-entries").hidden = entries.length > 0;
  if (!byId("hold").checked) setList(byId("blocks"), overview.blocks, block);
  byId("live").hidden = false;
  chart.show(overview);
}

async function poll() {
  let isCurrent = false;
  try {
    const response = await fetch("overview", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    last = await response.json();
    isCurrent = true;
  } catch {
    // The notice says so, and the next round tries again.
  }
  setTimeout(poll, POLL_MS);
  byId("offline").hidden = isCurrent;
  byId("live").classList.toggle("stale", !isCurrent);
  setText(toned(isCurrent ? "good" : "bad", byId("link")), isCurrent ? "live" : "offline");
  if (isCurrent) draw(last);
}

byId("everything").addEventListener("change", () => draw(last));
poll();
