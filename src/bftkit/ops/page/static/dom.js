// Building and updating elements. Text from a node only ever becomes text nodes, never markup.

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

/** Render one child per item. The child of an unchanged item stays, with any selection in it. */
export function setList(target, items, build) {
  const before = new Map([...target.children].map((child) => [shown.get(child), child]));
  const children = items.map((item) => {
    const key = JSON.stringify(item);
    const child = before.get(key) ?? build(item);
    before.delete(key);
    shown.set(child, key);
    return child;
  });
  const kept = new Set(children);
  for (const child of [...target.children]) if (!kept.has(child)) child.remove();
  children.forEach((child, at) => target.children[at] === child || target.insertBefore(child, target.children[at] ?? null));
}

export const number = (value) => (value == null ? "–" : Math.round(value).toLocaleString("en"));

export const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString("en-GB");
