// The live page: asks the gateway for the cluster again and again, and shows the answer.

import { Refusal, hasToken, readCluster, setToken, takeSecret } from "./api.js";
import { Charts } from "./charts.js";
import { askAboutEngine } from "./dialog.js";
import { byId, clock, setText } from "./dom.js";
import { showBlocks, showHealth, showMarks, showMembers, showTour } from "./panels.js";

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

function show() {
  showLink("live", "good");
  byId("login").hidden = true;
  byId("live").hidden = false;
  for (const showPart of [showHealth, showTour, showMembers, showMarks]) showPart(cluster);
  if (!holdsBlocks) showBlocks(cluster);
  charts.show(cluster);
}

async function askForToken(refusal) {
  showLink("locked", "warn");
  byId("live").hidden = true;
  byId("login").hidden = false;
  setText(byId("login-problem"), hasToken() ? `The gateway refuses this token: ${refusal.message}` : "");
  byId("token").focus();
  await next(byId("login"), "submit");
  setToken(byId("token").value.trim());
  byId("token").value = "";
}

async function follow() {
  for (;;) {
    try {
      cluster = await readCluster();
    } catch (error) {
      if (error instanceof Refusal && error.status === 401) {
        await askForToken(error);
        continue;
      }
      const problem = error instanceof Refusal ? `The gateway refuses: ${error.message}.` : "The gateway does not answer.";
      const age = cluster ? ` This is the cluster as it was at ${clock(cluster.time)}.` : "";
      showLink("offline", "bad", `${problem}${age} Trying again…`);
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
    setText(byId("theme"), theme === "dark" ? "Light theme" : "Dark theme");
    charts.draw();
  };
  system.addEventListener("change", apply);
  byId("theme").addEventListener("click", () => {
    localStorage.setItem("bftkit theme", document.documentElement.dataset.theme === "dark" ? "light" : "dark");
    apply();
  });
  apply();
}

byId("login").addEventListener("submit", (event) => event.preventDefault());
byId("change-engine").addEventListener("click", () => askAboutEngine(cluster));
byId("hold").addEventListener("click", () => {
  holdsBlocks = !holdsBlocks;
  setText(byId("hold"), holdsBlocks ? "Resume" : "Pause");
});
addEventListener("hashchange", takeSecret);
takeSecret();
setUpTheme();
follow();
