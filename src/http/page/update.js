// Changes the page in place. A node that is replaced or moved loses the reader's selection and the focus.

// Marks an element as the one for this lease, member or event. It is never reused for another one.
function keyed(key, element) {
  element.dataset.key = key;
  return element;
}

// As `replaceChildren`, but it keeps each child that has a counterpart in the content.
function update(parent, ...content) {
  const wanted = content.filter(Boolean).map(part => typeof part === "string" ? new Text(part) : part);

  // Without a key, a child with the same text is the best counterpart, and then any of the same kind.
  const unused = new Set(parent.childNodes);
  const counterparts = new Map();
  for (const likeness of [node => node.textContent, () => ""]) {
    const identity = node => `${node.nodeName} ${node.dataset?.key ?? likeness(node)}`;
    const candidates = grouped(unused, identity);
    for (const node of wanted.filter(node => !counterparts.has(node))) {
      const child = candidates.get(identity(node))?.shift();
      if (unused.delete(child)) counterparts.set(node, child);
    }
  }

  for (const child of unused) child.remove();
  for (const [node, child] of counterparts) {
    if (child instanceof Text) updateText(child, node.data); else updateElement(child, node);
  }
  arrange(parent, wanted.map(node => counterparts.get(node) ?? node));
}

function updateElement(element, wanted) {
  for (const name of element.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) element.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (element.getAttribute(name) !== value) element.setAttribute(name, value);
  }
  element.onclick = wanted.onclick;
  update(element, ...wanted.childNodes);
}

// Replaces only the part between the common start and the common end.
function updateText(node, text) {
  const old = node.data;
  if (old === text) return;

  const shorter = Math.min(old.length, text.length);
  let start = 0;
  while (start < shorter && old[start] === text[start]) start++;
  let end = 0;
  while (start + end < shorter && old.at(-1 - end) === text.at(-1 - end)) end++;
  node.replaceData(start, old.length - start - end, text.slice(start, text.length - end));
}

// Puts the children in this order. The others move around a child that the reader uses.
function arrange(parent, children) {
  const isInUse = child => child.contains(document.activeElement) || getSelection().containsNode(child, true);
  let next = parent.firstChild;
  for (const child of children) {
    const stays = child === next || child.parentNode === parent && isInUse(child) && !isPassed(child, next);
    if (stays) next = child.nextSibling; else parent.insertBefore(child, next);
  }
}

function isPassed(child, next) {
  return !next || Boolean(next.compareDocumentPosition(child) & Node.DOCUMENT_POSITION_PRECEDING);
}
