// The sign and the colour of each kind of mark, in the charts and in the list.

export const MARKS = {
  down: { sign: "✕", tone: "bad" },
  back: { sign: "↑", tone: "good" },
  view: { sign: "★", tone: "accent" },
  engine: { sign: "⇄", tone: "engine" },
  epoch: { sign: "⇄", tone: "engine" },
  quorum_lost: { sign: "!", tone: "bad" },
  quorum_back: { sign: "✓", tone: "good" },
  equivocation: { sign: "≠", tone: "bad" },
};
