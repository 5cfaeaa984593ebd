// Health, tour, members, evidence, marks and blocks: each function shows one part of the `/api/v1/cluster` response.

import { askAboutMember, otherEngines } from "./dialog.js";
import { byId, clock, counted, element, number, setList, setText } from "./dom.js";
import { MARKS } from "./marks.js";

const HEALTH = {
  healthy: { sign: "✓", tone: "good" },
  degraded: { sign: "!", tone: "warn" },
  no_quorum: { sign: "✕", tone: "bad" },
};
const ROLE_TONES = { leader: "accent", follower: "soft", joining: "warn", busy: "warn", stalled: "warn", frozen: "bad", down: "bad" };

const HEX_DIGITS = 12;

const sentence = (text) => (/[.!?]$/.test(text) ? text : `${text}.`);

export function showHealth(cluster) {
  const { sign, tone } = HEALTH[cluster.health];
  document.title = `${sign} ${cluster.cluster} · bftkit`;
  setText(byId("cluster"), [cluster.cluster, cluster.application].filter(Boolean).join(" · "));
  byId("health").dataset.tone = tone;
  setText(byId("health-sign"), sign);
  setText(byId("headline"), cluster.headline);
  setText(byId("detail"), sentence(cluster.detail));
  setText(byId("trust"), cluster.trust.map((line) => sentence(line[0].toUpperCase() + line.slice(1))).join(" "));
  byId("trust").classList.toggle("pending", cluster.trust_pending);
  setText(byId("engine"), cluster.engine || "–");
  byId("change-engine").hidden = otherEngines(cluster).length === 0;
}

export function showTour({ tour }) {
  byId("tour").hidden = tour === null;
  if (tour === null) return;
  const steps = tour.steps.map((title, index) => [title, Math.sign(index - tour.step)]);
  setList(byId("steps"), steps, ([title, order], index) => {
    const label = element("span", "", `${order < 0 ? "✓" : `${index + 1}.`} ${title}`);
    const step = element("li", order < 0 ? "done" : "", label);
    if (order === 0) step.setAttribute("aria-current", "step");
    return step;
  });
  setText(byId("caption"), tour.caption);
  setText(byId("score"), tour.score);
}

/** Cards are updated in place, so that their buttons keep the focus. */
export function showMembers(cluster) {
  const list = byId("members");
  const names = cluster.members.map((member) => member.id);
  setList(list, names, () => byId("member").content.firstElementChild.cloneNode(true));
  cluster.members.forEach((member, index) => {
    const card = list.children[index];
    const set = (selector, text) => setText(card.querySelector(selector), text);
    card.dataset.tone = ROLE_TONES[member.role];
    set("h3", member.id);
    set(".role", member.role);
    card.querySelector(".accused").hidden = !cluster.equivocations.some((each) => each.member === member.id);
    set(".view", number(member.view));
    set(".height", number(member.height));
    set(".lag", member.lag === null ? "–" : counted(member.lag, "block"));
    const runs = cluster.controls ? cluster.controls[member.id] : member.role !== "down";
    const button = card.querySelector("button");
    button.hidden = runs === undefined;
    set("button", runs ? "Stop…" : "Start…");
    button.setAttribute("aria-label", `${runs ? "Stop" : "Start"} ${member.id}`);
    button.onclick = () => askAboutMember(cluster, member, runs ? "stop" : "start");
  });
  const leaders = cluster.leaders_rotate ? "Leadership rotates" : "One member leads until it fails";
  setText(byId("members-note"), cluster.engine ? `${leaders} · epoch ${cluster.epoch}` : "");
}

export function showEvidence({ equivocations }) {
  byId("evidence").hidden = equivocations.length === 0;
  const hex = (className, text) => Object.assign(element("code", className, `${text.slice(0, HEX_DIGITS)}…`), { title: text });
  setList(byId("evidence"), equivocations, ({ member, epoch, kind, view, position, contents, signatures, holders }) => {
    const card = byId("equivocation").content.firstElementChild.cloneNode(true);
    const slot = `epoch ${epoch}, view ${number(view)}${position ? `, position ${number(position)}` : ""}`;
    const names = new Intl.ListFormat("en-GB").format(holders);
    setText(card.querySelector("h2"), `${member} signed two conflicting statements`);
    setText(card.querySelector(".holders"), `${names} ${holders.length === 1 ? "holds" : "hold"} evidence that ${member} is Byzantine.`);
    const statements = contents.map((content, index) =>
      element(
        "li",
        "",
        element("p", "", element("b", "", kind.toUpperCase()), " for ", hex("content", content)),
        element("p", "soft", slot),
        element("p", "soft", `✓ signed by ${member}: `, hex("", signatures[index])),
      ),
    );
    card.querySelector(".statements").append(...statements);
    return card;
  });
}

export function showMarks({ marks }) {
  byId("no-marks").hidden = marks.length > 0;
  setList(byId("marks"), marks.toReversed(), (mark) => {
    const sign = element("span", "sign", MARKS[mark.kind].sign);
    sign.setAttribute("aria-hidden", "true");
    const parts = [element("b", "", mark.title), element("time", "", clock(mark.time)), element("p", "", mark.text)];
    const item = element("li", "", sign, ...parts);
    item.dataset.tone = MARKS[mark.kind].tone;
    return item;
  });
}

export function showBlocks({ blocks, blocks_problem: problem }) {
  setText(byId("blocks-note"), problem ? `The newest blocks are not shown: ${sentence(problem)}` : blocks.length ? "" : "No blocks yet.");
  const lines = (className, texts, total, noun) => {
    const codes = texts.map((text) => Object.assign(element("code", "", text), { title: text }));
    const rest = total - texts.length;
    const note = total === 0 ? `no ${noun}s` : rest > 0 ? `and ${counted(rest, `more ${noun}`)}` : "";
    return element("div", className, ...codes, element("p", "soft", note));
  };
  setList(byId("blocks"), blocks, (block) => {
    const facts = [block.time ? clock(block.time) : "", block.hash.slice(0, 10)].filter(Boolean).join(" · ");
    return element(
      "li",
      "",
      element("div", "", element("b", "", `Block ${number(block.height)}`), element("p", "soft", facts)),
      lines("commands", block.commands, block.command_count, "command"),
      lines("events", block.events, block.event_count, "event"),
    );
  });
}
