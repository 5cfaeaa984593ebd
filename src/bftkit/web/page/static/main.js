// The live page's entry point: polls the gateway and renders the cluster's status.

import { Refusal, forgetToken, readCluster, setToken, takeToken } from "./api.js";
import { Charts } from "./charts.js";
import { askAboutEngine } from "./dialog.js";
import { byId, clock, setText } from "./dom.js";
import { showBlocks, showEvidence, showHealth, showMarks, showMembers, showTour } from "./panels.js";

const POLL_MS = 500;
const RETRY_MS = 2000;

const charts = new Charts();
let cluster = null;
let holdsBlocks = false;

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const next = (target, type) => new Promise((resolve) => target.addEventListener(type, resolve, { once: true }));

function showLink(text, tone, notice = "") {
  setText(byId("link"), text);
  byId("link").dataset.tone = tone;
  setText(byId("offline"), notice);
  byId("offline").hidden = !notice;
  byId("live").classList.toggle("stale", Boolean(notice));
}

function holdBlocks(holds) {
  holdsBlocks = holds;
  setText(byId("hold"), holds ? "Resume" : "Pause");
}

function show() {
  showLink("live", "good");
  byId("login").hidden = true;
  byId("live").hidden = false;
  for (const showPart of [showHealth, showTour, showMembers, showEvidence, showMarks]) showPart(cluster);
  if (!holdsBlocks) showBlocks(cluster);
  charts.show(cluster);
}

async function askForToken(problem) {
  showLink("locked", "warn");
  byId("live").hidden = true;
  byId("login").hidden = false;
  setText(byId("login-problem"), problem);
  byId("token").focus();
  await Promise.race([next(byId("login"), "submit"), next(window, "hashchange")]);
}

async function follow() {
  let tokenProblem = "";
  for (;;) {
    try {
      cluster = await readCluster();
    } catch (error) {
      if (error instanceof Refusal && [401, 403].includes(error.status)) {
        // The token may be left over from an earlier run, so retry without it first.
        if (forgetToken()) tokenProblem = `Refused: ${error.message}.`;
        else await askForToken(tokenProblem);
        continue;
      }
      const problem = error instanceof Refusal ? `Gateway error: ${error.message}.` : "The gateway is not responding.";
      const age = cluster ? ` Showing the cluster as of ${clock(cluster.time)}.` : "";
      showLink("offline", "bad", `${problem}${age} Retrying…`);
      document.title = "offline · bftkit";
      await pause(RETRY_MS);
      continue;
    }
    show();
    await pause(POLL_MS);
    if (document.hidden) await next(document, "visibilitychange");
  }
}

function setUpTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)");
  const apply = () => {
    const theme = localStorage.getItem("bftkit theme") ?? (system.matches ? "dark" : "light");
    document.documentElement.dataset.theme = theme;
    const other = theme === "dark" ? "Light" : "Dark";
    setText(byId("theme"), other);
    byId("theme").setAttribute("aria-label", `${other} theme`);
    charts.draw();
  };
  system.addEventListener("change", apply);
  byId("theme").addEventListener("click", () => {
    localStorage.setItem("bftkit theme", document.documentElement.dataset.theme === "dark" ? "light" : "dark");
    apply();
  });
  apply();
}

byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  setToken(byId("token").value.trim());
  byId("token").value = "";
});
byId("change-engine").addEventListener("click", () => askAboutEngine(cluster));
byId("hold").addEventListener("click", () => holdBlocks(!holdsBlocks));
addEventListener("hashchange", takeToken);
takeToken();
setUpTheme();
follow();
