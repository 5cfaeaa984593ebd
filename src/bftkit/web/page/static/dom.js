// Building and updating elements. Text from the cluster only ever becomes text nodes, never markup.

export const byId = (id) => document.getElementById(id);

export function element(tag, className, ...children) {
  const made = document.createElement(tag);
  if (className) made.className = className;
  made.append(...children);
  return made;
}

/** Set text only if it changed, to preserve selections and avoid repeated screen reader announcements. */
export function setText(target, text) {
  if (target.textContent !== text) target.textContent = text;
}

const shown = new WeakMap();

/** Render one child per item, unless the items are unchanged. */
export function setList(target, items, build) {
  const key = JSON.stringify(items);
  if (shown.get(target) === key) return;
  shown.set(target, key);
  target.replaceChildren(...items.map(build));
}

export const number = (value) => (value == null ? "–" : Math.round(value).toLocaleString("en"));

export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

export const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString("en-GB");
