// Confirmation dialog for stopping or starting a member or swapping the engine. Without controls, it shows a command.

import { Refusal, control } from "./api.js";
import { byId, element, setText } from "./dom.js";

const FAULTS = { byzantine: "tolerates Byzantine faults", crash: "tolerates crashes only" };

const dialog = byId("dialog");
/** The action that the dialog was last opened for. */
let asked = null;

/** Shell-quote a name: it comes from the cluster, and the user will paste it into a terminal. */
const quoted = (word) => (/^\w[\w./-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

export function askAboutMember(cluster, member, action) {
  const { id } = member;
  const isLast = member.votes && cluster.tolerates === 0;
  const words = {
    stop: {
      question: `Stop ${id}?`,
      consequence: `${cluster.controls ? "Its process will be killed, simulating a crash. " : ""}Its data is kept, so it can be restarted.`,
      warning: isLast ? "The cluster will have no quorum: nothing commits until a member returns." : "",
      command: `bftkit down ${quoted(`net/${id}`)}`,
      where: "Stop the service on the member's machine. If it was started by bftkit up, run this with its directory:",
      tone: "bad",
    },
    start: {
      question: `Start ${id}?`,
      consequence: "It will restart from its own data and catch up on missed blocks.",
      command: `bftkit node run ${quoted(`net/${id}`)}`,
      where: "Start the service on the member's machine, or run this with its directory:",
    },
  }[action];
  byId("choices").hidden = true;
  fill(cluster, { ...words, path: `members/${encodeURIComponent(id)}/${action}`, confirm: words.question.slice(0, -1) });
  open(byId("cancel"));
}

export function askAboutEngine(cluster) {
  const choose = (engine) => {
    const isDowngrade = cluster.fault_model === "byzantine" && engine.fault_model === "crash";
    fill(cluster, {
      path: `engine/${encodeURIComponent(engine.name)}?allow_downgrade=${isDowngrade}`,
      question: `Change the engine from ${cluster.engine}?`,
      consequence: "The members agree on a final block, then switch engines. State and pending commands are preserved.",
      warning: [
        isDowngrade ? `With ${engine.name}, one member that sends false messages can corrupt the state.` : "",
        cluster.can_decide ? "" : "This change requires a quorum, which is currently unavailable.",
      ].join(" ").trim(),
      command: `bftkit engine swap ${quoted(engine.name)}${isDowngrade ? " --allow-downgrade" : ""}`,
      where: "Run this on a machine that has the operator's key:",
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

/** Return the other engines, listing those with the same fault model first. */
export function otherEngines(cluster) {
  const differs = (engine) => engine.fault_model !== cluster.fault_model;
  return cluster.engines.filter(({ name }) => name !== cluster.engine).sort((a, b) => differs(a) - differs(b));
}

function fill(cluster, words) {
  const canAct = cluster.may_control;
  asked = { ...words, canAct, isBusy: false };
  for (const id of ["question", "consequence", "warning", "command", "where"]) setText(byId(id), words[id] ?? "");
  // Hide the manual command: the cluster's owner would exit, or lose track of a member stopped or started externally.
  const lacksToken = cluster.controls !== null && !canAct;
  byId("by-hand").hidden = cluster.controls !== null;
  byId("confirm").hidden = lacksToken;
  setText(byId("refusal"), lacksToken ? "To do this, open the full URL that bftkit printed, including the token." : "");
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
    const problem = error instanceof Refusal ? `Failed: ${error.message}` : "The gateway did not respond.";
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
    setText(byId("refusal"), "Clipboard access was denied. Copy the selected command manually.");
  }
}

dialog.querySelector("form").addEventListener("submit", (event) => {
  event.preventDefault();
  if (byId("confirm").hidden || asked.isBusy) return;
  if (asked.canAct) act(asked);
  else copy();
});
byId("cancel").addEventListener("click", () => dialog.close());
