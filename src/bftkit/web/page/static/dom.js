// Building and updating elements. Text from the cluster only ever becomes text nodes, never markup.

export const byId = (id) => document.getElementById(id);

export function element(tag, className, ...children) {
  const made = document.createElement(tag);
  if (className) made.className = className;
  made.append(...children);
  return made;
}

/** Leave equal text alone: a selection survives, and a screen reader does not repeat it. */
export function setText(target, text) {
  if (target.textContent !== text) target.textContent = text;
}

const shown = new WeakMap();

/** Give a list one child for each item, unless it shows these items already. */
export function setList(target, items, build) {
  const key = JSON.stringify(items);
  if (shown.get(target) === key) return;
  shown.set(target, key);
  target.replaceChildren(...items.map(build));
}

export const number = (value) => (value == null ? "–" : Math.round(value).toLocaleString("en"));

export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

export const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString("en-GB");
