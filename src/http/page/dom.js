// Describes the page as a tree of plain objects, and changes the document only where it differs.
//
// Nodes that stay are not touched, so a text selection, the focus and a half-typed input survive
// each refresh. Text only ever becomes a text node, so a record cannot become markup.
"use strict";

const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "path"]);

/** The description that each element was last rendered from. */
const rendered = new WeakMap();

/**
 * Describes an element. `selector` is a tag with classes, such as "td.number".
 *
 * The attribute `key` identifies an element among its siblings. Children that are null or false
 * are left out, but keep their place, so that their siblings are not mistaken for them.
 */
function h(selector, attributes, ...children) {
  const [tag, ...classes] = selector.split(".");
  const { key, class: more, ...rest } = attributes ?? {};
  return {
    tag,
    key,
    attributes: { ...rest, class: [...classes, more].filter(Boolean).join(" ") || null },
    children: children.flat(Infinity),
  };
}

/** Makes the children of `parent` match `children`. */
function patchChildren(parent, children) {
  const wanted = new Map();
  children.forEach((child, index) => {
    if (child == null || child === false) return;
    wanted.set(`${child.tag ?? "text"} ${child.key == null ? index : `=${child.key}`}`, child);
  });
  const existing = new Map();
  for (const node of [...parent.childNodes]) {
    if (wanted.has(node.identity)) existing.set(node.identity, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const [identity, child] of wanted) {
    const node = existing.get(identity) ?? Object.assign(createNode(child), { identity });
    if (child.tag) patchElement(node, child);
    else if (node.data !== String(child)) node.data = String(child);
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function createNode({ tag }) {
  if (!tag) return document.createTextNode("");
  return SVG_TAGS.has(tag) ? document.createElementNS(SVG, tag) : document.createElement(tag);
}

function patchElement(element, description) {
  const previous = rendered.get(element);
  if (previous === description) return;
  rendered.set(element, description);
  // The options of a `select` have to exist before its value is set.
  patchChildren(element, description.children);
  const [before, after] = [previous?.attributes ?? {}, description.attributes];
  for (const name of Object.keys({ ...before, ...after })) {
    const value = after[name];
    if (value === before[name]) continue;
    if (name.startsWith("on") || name === "value") element[name] = value ?? "";
    else if (value == null || value === false) element.removeAttribute(name);
    else element.setAttribute(name, value === true ? "" : value);
  }
}

/** Whether the user has selected text in `element`, or has the focus there. */
function isInUse(element) {
  const selection = getSelection();
  const isSelected = !selection.isCollapsed && selection.containsNode(element, true);
  return isSelected || element.contains(document.activeElement);
}
