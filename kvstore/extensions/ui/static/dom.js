// A minimal virtual DOM. Views describe the whole page on each render, and only differences are
// applied. Strings always become text nodes, so user data cannot inject markup.

const SVG = "http://www.w3.org/2000/svg";

/**
 * Creates a virtual node. `props`: attributes, `on…` handlers, `style` (an object), `key`, `ref`.
 */
export function h(tag, props, ...children) {
  return { tag, props: props ?? {}, children: children.flat(Infinity).map(toNode), el: null };
}

function toNode(child) {
  // An omitted child keeps its position, so that its siblings still match by index.
  if (child === null || child === undefined || child === false || child === true) return text("");
  return typeof child === "object" ? child : text(String(child));
}

const text = (value) => ({ tag: null, value, props: {}, el: null });

const drawn = new WeakMap();

/** Updates the children of `root` to match the virtual nodes. */
export function draw(root, ...children) {
  const next = children.flat(Infinity).map(toNode);
  patchChildren(root, drawn.get(root) ?? [], next, false);
  drawn.set(root, next);
}

function create(node, inSvg) {
  if (node.tag === null) return (node.el = document.createTextNode(node.value));
  const svg = inSvg || node.tag === "svg";
  const el = svg ? document.createElementNS(SVG, node.tag) : document.createElement(node.tag);
  node.el = el;
  for (const child of node.children) el.append(create(child, svg));
  for (const name in node.props) setProp(el, name, undefined, node.props[name]);
  node.props.ref?.(el);
  return el;
}

function patch(old, next, inSvg) {
  const el = (next.el = old.el);
  if (next.tag === null) {
    if (old.value !== next.value) el.data = next.value;
    return;
  }
  patchChildren(el, old.children, next.children, inSvg || next.tag === "svg");
  for (const name in old.props) {
    if (!(name in next.props)) setProp(el, name, old.props[name], undefined);
  }
  for (const name in next.props) setProp(el, name, old.props[name], next.props[name]);
}

const isSameNode = (old, next) => old.tag === next.tag && old.props.key === next.props.key;

function patchChildren(parent, old, next, inSvg) {
  const byKey = new Map();
  for (const child of old) if (child.props.key !== undefined) byKey.set(child.props.key, child);
  const reused = new Set();
  const matches = next.map((child, at) => {
    const candidate = child.props.key === undefined ? old[at] : byKey.get(child.props.key);
    if (candidate === undefined || reused.has(candidate) || !isSameNode(candidate, child)) {
      return null;
    }
    reused.add(candidate);
    return candidate;
  });
  // Remove stale nodes first, so that the others need not move and keep their focus.
  for (const child of old) if (!reused.has(child)) child.el.remove();
  let cursor = parent.firstChild;
  next.forEach((child, at) => {
    const match = matches[at];
    if (match === null) {
      parent.insertBefore(create(child, inSvg), cursor);
      return;
    }
    patch(match, child, inSvg);
    if (child.el === cursor) cursor = cursor.nextSibling;
    else parent.insertBefore(child.el, cursor);
  });
}

function setProp(el, name, before, value) {
  if (name === "key" || name === "ref") return;
  if (name === "style") return setStyle(el, before ?? {}, value ?? {});
  if (name === "value" || name === "checked" || name === "open") {
    // Users change these properties too, so compare with the element's current value.
    if (before !== value && el[name] !== value) el[name] = value ?? "";
    return;
  }
  if (before === value) return;
  // Discard the handler's result, because returning false would prevent the default action.
  if (name.startsWith("on")) el[name] = value ? (event) => void value(event) : null;
  else if (value === undefined || value === null || value === false) el.removeAttribute(name);
  else el.setAttribute(name, value === true ? "" : value);
}

function setStyle(el, before, after) {
  for (const name in before) if (!(name in after)) el.style.removeProperty(name);
  for (const name in after) {
    if (before[name] !== after[name]) el.style.setProperty(name, after[name]);
  }
}
