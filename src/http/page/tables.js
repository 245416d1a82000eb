// Shows the members, the contended names, the shard groups and the leases, one page of each at a time.

const PAGE_ROWS = { members: 10, jobs: 10, contended: 10, groups: 10, leases: 25 };
const DETAILS_MAX = 50, SILENT_MS = 3000;
// The page that each table shows, counted from 0.
const pages = { members: 0, jobs: 0, contended: 0, groups: 0, leases: 0 };
// The row whose details are shown: its table, its key, and the report on its name, which arrives later.
let opened = null;

function emptyRow(columns, text) {
  const row = make("tr"), content = make("td", text, "quiet");
  content.colSpan = columns;
  row.append(content);
  return row;
}

// Shows a page of the entries. `rowsOf` returns the rows of one. `before` and `after` say whether entries exist that aren't loaded.
// `empty` is the row of a table without entries.
function showTable(table, entries, rowsOf, before = false, after = false, empty = null) {
  const size = PAGE_ROWS[table], lastPage = Math.max(0, Math.ceil(entries.length / size) - 1);
  pages[table] = Math.min(pages[table], lastPage);
  const start = pages[table] * size, page = entries.slice(start, start + size);
  update($(table), ...(page.length ? page.flatMap(rowsOf) : [empty]));

  const pager = $(`${table}-pager`), [previous, position, next] = pager.children;
  pager.hidden = lastPage === 0 && !before && !after;
  update(position, `${page.length ? start + 1 : 0} to ${start + page.length} of ${entries.length}`
    + (before || after ? " loaded" : ""));
  previous.disabled = pages[table] === 0 && !before;
  next.disabled = pages[table] === lastPage && !after;
  previous.onclick = () => pages[table] === 0 ? moveWindow(-1) : turnPage(table, -1);
  next.onclick = () => pages[table] === lastPage ? moveWindow(1) : turnPage(table, 1);
  return page;
}

function turnPage(table, step) {
  pages[table] += step;
  showOverview();
}

function isOpened(table, key) {
  return opened?.table === table && opened.key === key;
}

// A button that shows and hides the details of a row, with the report on `name`.
function detailsButton(table, key, text, name) {
  const button = make("button", text);
  button.value = key;
  button.setAttribute("aria-expanded", String(isOpened(table, key)));
  button.onclick = () => {
    opened = isOpened(table, key) ? null : { table, key, name };
    showOverview();
    if (opened?.name) refresh();
  };
  return button;
}

function detailsRow(columns, ...parts) {
  const row = make("tr", undefined, "details"), content = make("td"), box = make("div");
  content.colSpan = columns;
  box.style.flex = 1;
  box.append(...parts);
  content.append(box);
  row.append(content);
  return keyed(`details\n${opened.key}`, row);
}

function waiterText(waiter, request) {
  const text = shown(waiter.agent) + (waiter.mode === "exclusive" ? "" : ` (${waiter.mode})`);
  return waiter.set ? `${text}, for ${shownRequest(request ?? [waiter])}` : text;
}

// What a revocation can do to the holders of a name. For a write guard, the watchdog is unknown.
function watchdogWarnings({ held_by: holders, holders: total }) {
  const names = isWanted => holders.filter(isWanted).map(holder => shown(holder.agent));
  const armed = names(holder => holder.watchdog), unknown = names(holder => typeof holder.watchdog !== "boolean");
  const unknownTotal = unknown.length + total - holders.length;
  return [
    armed.length && `Revoking can kill ${listed(armed, 3)}: a watchdog kills a holder that doesn't give the lease up in time.`,
    unknownTotal && `Revoking may kill ${unknown.length ? listed(unknown, 3, unknownTotal) : "other holders"}: `
      + "it is unknown whether there is a watchdog.",
  ].filter(Boolean).map(text => make("div", text, "warn"));
}

// The details of the opened row. `rows` are its names, and `requests` the waiters for them.
function nameDetails(rows, requests, total) {
  const { report } = opened, parts = [];
  if (!report) return [make("div", "loading…", "quiet")];
  if (total > 1) parts.push(make("div", `Names: ${shownNames(rows, rows.length, total)}`));
  const holders = report.held_by.slice(0, DETAILS_MAX);
  if (report.holders > 1 || rows[0].isUnknown && report.held) {
    parts.push(make("div", `Held by ${listed(holders.map(holder => shown(holder.agent)), DETAILS_MAX, report.holders)}`));
  }
  for (const holder of holders.filter(holder => holder.metadata)) {
    parts.push(make("div", `${shown(holder.agent)} says: ${holder.metadata}`));
  }
  if (report.lock_delay) parts.push(make("div", `A lock delay reserves it for ${shown(report.lock_delay.agent)}.`));
  // The report has the order of one name's queue. A set can have waiters for its other names, too.
  const known = new Map(requests.map(request => [request[0].queued_at, request]));
  const isOneQueue = report.waiters >= requests.length;
  const queue = isOneQueue ? report.queue : requests.map(request => request[0]);
  if (queue.length) {
    const list = make("ol");
    list.append(...queue.slice(0, DETAILS_MAX).map(waiter => make("li", waiterText(waiter, known.get(waiter.queued_at)))));
    const title = isOneQueue ? `${report.waiters} waiting, the next one first:` : `${queue.length} waiting, the earliest first:`;
    parts.push(make("div", title), list);
    const hidden = (isOneQueue ? report.waiters : queue.length) - list.children.length;
    if (hidden > 0) parts.push(make("div", `and ${hidden} more`));
  } else {
    parts.push(make("div", "The queue is empty."));
  }
  if (report.held) {
    parts.push(...watchdogWarnings(report));
    const command = make("div", `To take the ${rows[0].set ? "whole set" : "lease"} away: `, "quiet");
    command.append(make("code", `leasehold revoke ${shellWord(report.name)} --reason TEXT`));
    parts.push(command);
  }
  return parts;
}

function holderText(lease, others = 0) {
  const holder = make("span", listed([shown(lease.agent)], 1, 1 + others));
  if (lease.mode !== "exclusive") holder.append(make("span", ` (${lease.mode})`, "quiet"));
  if (lease.watchdog) holder.append(make("span", " (watchdog)", "quiet"));
  if (lease.revoked) holder.append(make("span", " revoked", "warn"));
  return holder;
}

function heldFor(lease) {
  return span(Date.now() - Date.parse(lease.since));
}

function leaseRows({ rows, requests, waiters }) {
  const [lease] = rows, row = keyed(lease.token, make("tr"));
  const left = lease.expires_in_ms === null ? "?" : span(lease.expires_in_ms);
  row.append(cell("Name", detailsButton("leases", lease.token, shownNames(rows), nameOf(lease))),
    cell("Holder", holderText(lease)), cell("Held for", heldFor(lease), "short"),
    cell("Expires", `in ${left} (ttl ${span(lease.ttl_ms)})`, "short"), cell("Token", lease.token, "number"),
    cell("Waiting", waiters, waiters ? "warn" : "quiet"));
  return isOpened("leases", lease.token) ? [row, detailsRow(6, ...nameDetails(rows, requests, lease.set?.size ?? 1))] : [row];
}

function contendedRows({ key, rows, isHeld, requests, waiters }) {
  const [first] = rows, row = keyed(key, make("tr")), queue = make("div");
  const total = isHeld ? first.set?.size ?? 1 : rows.length;
  const next = requests.slice(0, 3);
  queue.append(...next.map(request => make("div", waiterText(request[0], request))));
  if (waiters > next.length) queue.append(make("div", next.length ? `and ${waiters - next.length} more` : waiters));
  const holder = isHeld ? holderText(first, first.set ? 0 : first.holders - 1)
    : make("span", first.isUnknown ? "not loaded" : "free", "quiet");
  row.append(cell("Name", detailsButton("contended", key, shownNames(rows, 3, total), nameOf(first))), cell("Holder", holder),
    cell("Held for", isHeld ? heldFor(first) : "", "short"), cell("Waiting", queue, "warn"));
  return isOpened("contended", key) ? [row, detailsRow(4, ...nameDetails(rows, requests, total))] : [row];
}

// As in "3 shards: 0, 4–5", with these words before the colon.
function shardsText({ count, ranges }, words = "") {
  const texts = ranges.slice(0, 5).map(([from, to]) => from === to ? from : `${from}–${to}`);
  return `${counted(count, "shard")}${words}: ${texts.join(", ")}${ranges.length > 5 ? ", …" : ""}`;
}

function failuresCell({ failing, all, some }) {
  const lines = [
    failing.length && `every shard at ${listed(failing.map(worker => shown(worker.agent)), 3)}`,
    all.length && shardsText(rangesOf(all), " at every worker"),
    some.length && shardsText(rangesOf(some), " at some workers"),
  ].filter(Boolean);
  if (!lines.length) return cell("Failing", "none", "good");
  const list = make("div");
  list.append(...lines.map(line => make("div", line)));
  return cell("Failing", list, "bad");
}

function workerText({ agent, shards, failed, isFailing, isWaiting }) {
  const state = isFailing ? "; fails at every shard" : failed.length ? `; fails at ${shardsText(rangesOf(failed))}`
    : isWaiting ? "; waits for an older worker that doesn't answer" : "";
  return `${shown(agent)}: ${counted(shards, "shard")}${state}`;
}

function groupRows({ name, counts, workers, unowned, failures }) {
  const row = keyed(name, make("tr")), sharing = workers.filter(worker => !worker.isFailing && !worker.isWaiting);
  const loads = (sharing.length ? sharing : workers).map(worker => worker.shards);
  const [least, most] = [Math.min(...loads), Math.max(...loads)];
  const waiting = workers.filter(worker => worker.isWaiting).length;
  row.append(cell("Group", detailsButton("groups", name, shown(name))),
    counts.length > 1 ? cell("Shards", `the workers disagree: ${listed(counts, 3)}`, "bad") : cell("Shards", counts[0]),
    waiting ? cell("Workers", `${workers.length}, ${waiting} waiting`, "warn") : cell("Workers", workers.length),
    cell("Per worker", least === most ? most : `${least} to ${most}`, most - least > 1 ? "warn" : ""),
    unowned.count ? cell("No owner", shardsText(unowned), "bad") : cell("No owner", "none", "good"),
    failuresCell(failures));
  if (!isOpened("groups", name)) return [row];
  const list = make("ul", undefined, "columns"), all = make("button", "List its leases");
  list.append(...workers.map(worker => make("li", workerText(worker))));
  all.value = `\n${name}`;
  all.onclick = () => { $("filter").value = name + SHARDS; applyFilter(); };
  return [row, detailsRow(6, list, all)];
}

function isSilentMember(member) {
  return member.last_contact_ms === null || member.last_contact_ms > SILENT_MS;
}

function memberRow(member) {
  const row = keyed(member.agent, make("tr")), heard = member.last_contact_ms;
  const isSilent = isSilentMember(member);
  const problem = isSilent ? `: ${member.problem ?? "check whether it runs"}` : "";
  row.append(cell("Agent", shown(member.agent)), cell("Address", member.address, "number"),
    cell("Zone", shown(member.zone ?? "?")), cell("Role", member.role, "short"),
    cell("Last heard", (heard === null ? "not by this leader" : isSilent ? `${span(heard)} ago` : "now") + problem,
      isSilent ? "bad" : "good"),
    heard === null ? cell("Behind", "?") : cell("Behind", member.behind, member.behind > 1000 ? "warn" : ""));
  return row;
}

function showMembers(members) {
  showTable("members", members.toSorted((a, b) => isSilentMember(b) - isSilentMember(a)), memberRow);
}

// A member as an agent without a majority knows it.
function knownMemberRow({ agent, address, voter, isSilent }) {
  const row = keyed(agent, make("tr"));
  row.append(cell("Agent", shown(agent)), cell("Address", address, "number"),
    cell("Zone", "?"), cell("Role", voter ? "voter" : "learner", "short"),
    isSilent ? cell("Last heard", "doesn't answer this agent", voter ? "bad" : "quiet") : cell("Last heard", "now", "good"),
    cell("Behind", "?"));
  return row;
}
