// The question before a member is stopped or started, or the engine changed. Without controls: the command to run.

import { Refusal, control } from "./api.js";
import { byId, element, setText } from "./dom.js";

const FAULTS = { byzantine: "tolerates Byzantine faults", crash: "tolerates crashes only" };

const dialog = byId("dialog");
/** What the dialog was last opened for. */
let asked = null;

/** A name as one word of a shell: the cluster chooses it, and the user pastes it. */
const quoted = (word) => (/^\w[\w./-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

export function askAboutMember(cluster, member, action) {
  const { id } = member;
  // A machine stops in all its groups, not only in the one that is shown.
  const lost = cluster.groups?.filter((row) => row.tolerates === 0 && row.answering.includes(id)).map((row) => row.group);
  const isLast = lost ? lost.length > 0 : member.votes && cluster.tolerates === 0;
  const who = !lost ? "The cluster then has" : lost.length > 1 ? `Groups ${lost.join(", ")} then have` : `Group ${lost} then has`;
  const words = {
    stop: {
      question: `Stop ${id}?`,
      consequence: `${cluster.controls ? "Its process is killed, as in a crash. " : ""}${lost ? "It stops in all its groups. " : ""}Its data stays, so it can start again.`,
      warning: isLast ? `${who} no quorum: nothing commits until a member returns.` : "",
      command: `bftkit down ${quoted(`net/${id}`)}`,
      where: "On its machine, stop its service. If bftkit up has started it, run this with its folder:",
      tone: "bad",
    },
    start: {
      question: `Start ${id}?`,
      consequence: "It starts from its own data, and fetches the blocks that it has missed.",
      command: `bftkit node run ${quoted(`net/${id}`)}`,
      where: "On its machine, start its service, or run this with its folder:",
    },
  }[action];
  byId("choices").hidden = true;
  fill(cluster, { ...words, path: `members/${encodeURIComponent(id)}/${action}`, confirm: words.question.slice(0, -1) });
  open(byId("cancel"));
}

export function askAboutEngine(cluster) {
  const withGroup = (words) => (cluster.groups ? `${words}${cluster.group}` : "");
  const choose = (engine) => {
    const isDowngrade = cluster.fault_model === "byzantine" && engine.fault_model === "crash";
    fill(cluster, {
      path: `engine/${encodeURIComponent(engine.name)}?allow_downgrade=${isDowngrade}${withGroup("&group=")}`,
      question: `Change the engine${withGroup(" of group ")} from ${cluster.engine}?`,
      consequence: "The members agree on a last block, and continue with the new engine. State and waiting commands stay.",
      warning: [
        isDowngrade ? `With ${engine.name}, one member that sends false messages can corrupt the state.` : "",
        cluster.can_decide ? "" : "The change needs a quorum, and there is none now.",
      ].join(" ").trim(),
      command: `bftkit engine swap ${quoted(engine.name)}${withGroup(" --group ")}${isDowngrade ? " --allow-downgrade" : ""}`,
      where: "Run this where the operator's key is:",
      confirm: `Change to ${engine.name}`,
    });
  };
  const others = otherEngines(cluster);
  const labels = others.map((engine, index) => {
    const input = Object.assign(element("input"), { type: "radio", name: "engine", checked: index === 0 });
    input.addEventListener("change", () => choose(engine));
    return element("label", "", input, element("b", "", engine.name), element("span", "soft", FAULTS[engine.fault_model]));
  });
  byId("choices").replaceChildren(...labels);
  byId("choices").hidden = false;
  choose(others[0]);
  open(labels[0].firstChild);
}

/** The engines to change to, first those that tolerate the same faults. */
export function otherEngines(cluster) {
  const differs = (engine) => engine.fault_model !== cluster.fault_model;
  return cluster.engines.filter(({ name }) => name !== cluster.engine).sort((a, b) => differs(a) - differs(b));
}

function fill(cluster, words) {
  const canAct = cluster.may_control;
  asked = { ...words, canAct, isBusy: false };
  for (const id of ["question", "consequence", "warning", "command", "where"]) setText(byId(id), words[id] ?? "");
  // The owner of the cluster would end, or not know the member, if it were stopped or started behind its back.
  const lacksToken = cluster.controls !== null && !canAct;
  byId("by-hand").hidden = cluster.controls !== null;
  byId("confirm").hidden = lacksToken;
  setText(byId("refusal"), lacksToken ? "To do this, open the whole address that bftkit has printed, with its token." : "");
  setText(byId("cancel"), canAct ? "Cancel" : "Close");
  setText(byId("confirm"), canAct ? words.confirm : "Copy the command");
  byId("confirm").dataset.tone = (canAct && words.tone) || "accent";
  byId("confirm").removeAttribute("aria-disabled");
}

function open(focused) {
  dialog.showModal();
  focused.focus();
}

async function act(request) {
  request.isBusy = true;
  byId("confirm").setAttribute("aria-disabled", "true");
  setText(byId("confirm"), "Working…");
  setText(byId("refusal"), "");
  try {
    await control(request.path);
    if (asked === request) dialog.close();
  } catch (error) {
    const problem = error instanceof Refusal ? `Not done: ${error.message}` : "The gateway has not answered.";
    if (asked !== request) return;
    if (!dialog.open) open(byId("cancel"));
    request.isBusy = false;
    byId("confirm").removeAttribute("aria-disabled");
    setText(byId("confirm"), request.confirm);
    setText(byId("refusal"), problem);
  }
}

async function copy() {
  getSelection().selectAllChildren(byId("command"));
  try {
    await navigator.clipboard.writeText(byId("command").textContent);
    setText(byId("confirm"), "Copied");
  } catch {
    setText(byId("refusal"), "The browser does not let this page copy. The command is selected: copy it yourself.");
  }
}

dialog.querySelector("form").addEventListener("submit", (event) => {
  event.preventDefault();
  if (byId("confirm").hidden || asked.isBusy) return;
  if (asked.canAct) act(asked);
  else copy();
});
byId("cancel").addEventListener("click", () => dialog.close());
