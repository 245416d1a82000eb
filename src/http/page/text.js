// Writes names, durations and elements. Users' text is always set as text, and never as markup.

const $ = id => document.getElementById(id);

function make(tag, text, className) {
  const element = document.createElement(tag);
  if (text !== undefined) element.textContent = text;
  if (className) element.className = className;
  return element;
}

function cell(label, content, className) {
  const element = make("td", undefined, className);
  element.dataset.label = label;
  element.append(content);
  return keyed(label, element);
}

// Names are compared byte for byte. So a name that could pass for another one is put in quotes, and what can't be seen in it
// is written as a code: unusual spaces, invisible characters, and letters that are not in composed form.
function shown(name) {
  if (/^[!#-~]*$/.test(name)) return name;
  const isInvisible = c => c !== " " && /[\p{White_Space}\p{Cc}\p{Default_Ignorable_Code_Point}\u2800\ufff9-\ufffb]/u.test(c);
  let escaped = "", letter = "", isPlain = !/^[ "]| $/.test(name);
  for (const c of name) {
    // A mark also belongs to the letter if other marks stand between them.
    const before = /[\p{M}\u1160-\u11ff]/u.test(c) ? letter : "";
    const isHidden = isInvisible(c) || (before + c).normalize() !== before.normalize() + c;
    escaped += isHidden ? `\\u{${c.codePointAt(0).toString(16)}}` : c.replace(/["\\]/, "\\$&");
    isPlain &&= !isHidden;
    letter = before + c;
  }
  return isPlain ? name : `"${escaped}"`;
}

// The name as an argument for a shell, in a form that survives copying and typing.
function shellWord(name) {
  if (shown(name) === name) return `'${name.replaceAll("'", "'\\''")}'`;
  const byte = b => b > 126 || b === 39 || b === 92 ? `\\x${b.toString(16)}` : String.fromCharCode(b);
  return `$'${[...new TextEncoder().encode(name)].map(byte).join("")}'`;
}

function span(ms) {
  const s = Math.max(0, Math.round(ms / 1000));
  if (s < 60) return `${s} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min ${s % 60} s`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor(s / 60) % 60} min`;
  return `${Math.floor(s / 86400)} d ${Math.floor(s / 3600) % 24} h`;
}

function counted(number, noun) {
  return `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;
}

// The first of `total` texts, and the number of the others.
function listed(texts, max, total = texts.length) {
  const first = texts.slice(0, max), rest = total - first.length;
  return first.join(", ") + (rest > 0 ? ` and ${rest.toLocaleString("en")} more` : "");
}

// The names and subtrees in the rows of a lease, a waiter or an event. A filter can leave out some rows of a set.
function shownNames(rows, max = 3, total = rows[0].set?.size ?? 1) {
  const texts = rows.slice(0, max).map(row => isSubtree(row) ? `subtree ${shown(row.set.subtree)}` : shown(row.name));
  return listed(texts, max, total);
}

// The names of a request, and whether it needs all of them.
function shownRequest(rows, max) {
  const { set } = rows[0];
  return (set?.size > 1 ? (set.any ? "any of " : "all of ") : "") + shownNames(rows, max);
}

function localTimes(text) {
  return text.replace(/\d{4}-\d\d-\d\dT[\d:.]+Z/g, time => new Date(time).toLocaleString());
}
