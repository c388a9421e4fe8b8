// Shortcuts: `/` goes to the search, and the arrows, or `j` and `k`, move through the rows of a list.

/** @type {Record<string, number | undefined>} */
const STEPS = { ArrowDown: 1, j: 1, ArrowUp: -1, k: -1 };

/**
 * @param {KeyboardEvent} event
 * @param {() => void} openSearch Shows the search for locks, if this view has no search of its own.
 */
export function onKey(event, openSearch) {
  const { target, key } = event;
  if (event.ctrlKey || event.metaKey || event.altKey || !(target instanceof HTMLElement)) return;
  const isArrow = key.startsWith("Arrow");
  if (target.closest("dialog") || (target.matches("input") && !isArrow)) return;
  if (key === "/" && !document.getElementById("search")) openSearch();
  const stops = /** @type {HTMLElement[]} */ ([...document.querySelectorAll("#search, td a.name")]);
  const [step, position] = [STEPS[key], stops.indexOf(target)];
  // Outside the list, the arrows scroll as usual.
  const moves = step !== undefined && (position >= 0 || !isArrow);
  const next = key === "/" ? stops[0] : moves && stops[Math.max(0, position) + step];
  if (!next) return;
  event.preventDefault();
  next.focus();
}
