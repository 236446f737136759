// Builds and updates elements. Strings always become text nodes, so nothing from the cluster can be markup.

export const byId = (id) => document.getElementById(id);

export function element(name, properties, ...children) {
  const created = Object.assign(document.createElement(name), properties);
  created.append(...children);
  return created;
}

/** Replace only what has changed, so that selections, focus and tooltips survive and screen readers do not repeat. */
export function update(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (old.cloneNode().isEqualNode(child.cloneNode())) update(old, [...child.childNodes]);
    else old.replaceWith(child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

export function setText(id, text) {
  update(byId(id), text ? [new Text(text)] : []);
}
