// Builds elements, and patches the DOM without losing the user's focus, selection or scroll position. All text goes
// into text nodes, so it is never parsed as HTML.

/** The element of the page with this id. */
export function at(id) {
  return document.getElementById(id);
}

/** An HTML element. Children are elements, text, lists of both, or `null` for nothing. */
export function html(name, attributes, ...children) {
  return fill(document.createElement(name), attributes, children);
}

/** Like `html`, for an SVG element. */
export function svg(name, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", name), attributes, children);
}

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child != null));
  return element;
}

/** Sets the children of `parent`, changing only the nodes that differ. */
export function show(parent, ...children) {
  adoptChildren(parent, html("div", {}, children));
}

function adoptChildren(parent, wanted) {
  const nodes = [...wanted.childNodes];
  nodes.forEach((node, place) => {
    const old = parent.childNodes[place];
    if (!old) parent.append(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (old.nodeType === Node.ELEMENT_NODE) adopt(old, node);
    else if (old.data !== node.data) old.data = node.data;
  });
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
}

function adopt(old, wanted) {
  for (const name of old.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const name of wanted.getAttributeNames()) {
    const value = wanted.getAttribute(name);
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  adoptChildren(old, wanted);
}
