// Describes elements as plain objects, and makes the document equal to such a description.
//
// A string always becomes a text node, so nothing that users write is ever parsed as HTML. Elements
// are updated in place, which keeps the focus, the selection and typed text across redraws.

/**
 * @typedef {object} Tag
 * @property {string} name
 * @property {Attributes} attributes
 * @property {(Tag | string)[]} children
 */
/** @typedef {Tag | string | false | undefined} Child */
/**
 * Besides those of HTML: `key` identifies an element among its siblings, `style` has custom
 * properties, and `onclick` and the like are functions. `false` and `undefined` leave one out.
 * @typedef {Record<string, unknown>} Attributes
 */

/** @type {WeakMap<Node, { key: string, attributes: Attributes }>} */
const drawn = new WeakMap();

/**
 * @param {string} selector The element's name and classes, as in `td.number`.
 * @param {Attributes} attributes
 * @param {...(Child | Child[])} children
 * @returns {Tag}
 */
export function h(selector, attributes = {}, ...children) {
  const [name = "div", ...classes] = selector.split(".");
  return {
    name,
    attributes: { ...attributes, class: [...classes, attributes.class].filter(Boolean).join(" ") },
    // An absent child keeps its position, so that its siblings keep their elements.
    children: children.flat().map((child) => child || ""),
  };
}

/**
 * Makes `children` the content of `parent`.
 * @param {HTMLElement} parent
 * @param {Child[]} children
 */
export function draw(parent, children) {
  const focused = document.activeElement;
  drawChildren(parent, h("div", {}, children).children);
  // An element loses the focus when it moves among its siblings.
  if (focused instanceof HTMLElement && focused.isConnected && focused !== document.activeElement) {
    focused.focus({ preventScroll: true });
  }
}

/**
 * @param {HTMLElement} parent
 * @param {(Tag | string)[]} children
 */
function drawChildren(parent, children) {
  const unused = new Map([...parent.childNodes].map((node) => [drawn.get(node)?.key, node]));
  const nodes = children.map((child, position) => {
    const key =
      typeof child === "string"
        ? `text ${position}`
        : `${child.name} ${child.attributes.key ?? `at ${position}`}`;
    const node = unused.get(key);
    unused.delete(key);
    return typeof child === "string" ? drawText(node, key, child) : drawTag(node, key, child);
  });
  const kept = new Set(/** @type {Node[]} */ (nodes));
  for (const node of [...parent.childNodes]) {
    if (!kept.has(node)) node.remove();
  }
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/**
 * @param {Node | undefined} old
 * @param {string} key
 * @param {string} text
 */
function drawText(old, key, text) {
  const node = old instanceof Text ? old : new Text();
  if (node.data !== text) node.data = text;
  if (node !== old) drawn.set(node, { key, attributes: {} });
  return node;
}

/**
 * @param {Node | undefined} old
 * @param {string} key
 * @param {Tag} tag
 */
function drawTag(old, key, { name, attributes, children }) {
  const element = old instanceof HTMLElement ? old : document.createElement(name);
  const before = drawn.get(element)?.attributes ?? { class: "" };
  for (const attribute of Object.keys({ ...before, ...attributes })) {
    const value = attributes[attribute];
    if (attribute !== "key" && value !== before[attribute]) set(element, attribute, value);
  }
  drawn.set(element, { key, attributes });
  drawChildren(element, children);
  return element;
}

/**
 * @param {HTMLElement} element
 * @param {string} attribute
 * @param {unknown} value
 */
function set(element, attribute, value) {
  if (attribute === "style") {
    for (const [property, it] of Object.entries(value ?? {})) {
      element.style.setProperty(property, it);
    }
  } else if (attribute.startsWith("on") || attribute === "value") {
    Reflect.set(element, attribute, value ?? "");
  } else if (value === false || value === undefined) {
    element.removeAttribute(attribute);
  } else {
    element.setAttribute(attribute, value === true ? "" : String(value));
  }
}

/** Asks for the page to be drawn again, because its state has changed. */
export function redraw() {
  dispatchEvent(new Event("redraw"));
}

/**
 * A handler for `onsubmit` that receives the form's fields, and keeps the browser on the page.
 * @param {(field: (name: string) => string) => unknown} handle
 */
export function submitted(handle) {
  return (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    const fields = new FormData(/** @type {HTMLFormElement} */ (event.target));
    handle((name) => String(fields.get(name) ?? ""));
  };
}
