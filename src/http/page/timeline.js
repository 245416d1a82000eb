// Shows the history: as a timeline, and as a list of events.

const LANES_MAX = 30;
// A lane shows this many simultaneous leases. One more row counts the others.
const LEASE_ROWS_MAX = 8;
const LEASE_ROW_REM = 1.2;

// Joins the events for the names of one set into one, which has all of them as `rows`.
function joinSets(events) {
  const joined = [], unfinished = new Map();
  const entryOf = event => JSON.stringify([event.index ?? event.time, event.agent]);
  // The log entry that grants any one name also takes the request out of the queues of its other names.
  const granted = new Set(events.filter(event => event.event === "granted" && !event.set).map(entryOf));
  for (const event of events) {
    if (!event.set) {
      joined.push({ ...event, rows: [event] });
      continue;
    }
    if (event.event === "left_queue" && event.set.any && granted.has(entryOf(event))) continue;
    const key = `${entryOf(event)} ${event.set.size} ${event.event} ${event.token}`, earlier = unfinished.get(key);
    if (earlier && earlier.rows.length < event.set.size) {
      earlier.rows.push(event);
    } else {
      joined.push({ ...event, rows: [event] });
      unfinished.set(key, joined.at(-1));
    }
  }
  return joined;
}

// Joins the events of one worker for the shards of a group, while no other event comes between. They get `shards`, their number.
function joinShards(events, groups) {
  const joined = [], unfinished = new Map();
  for (const event of events) {
    const isShard = groups.has(groupOf(event)) && !event.name.endsWith("/workers");
    const key = JSON.stringify([groupOf(event), event.event, event.agent, event.how, event.cause, event.exit_code]);
    if (!isShard) unfinished.clear();
    if (isShard && unfinished.has(key)) {
      unfinished.get(key).shards += 1;
      continue;
    }
    joined.push({ ...event, shards: 1 });
    if (isShard) unfinished.set(key, joined.at(-1));
  }
  return joined;
}

function isLoss(event) {
  return event.event === "ended" && ["expired", "revoked"].includes(event.how);
}

function isFailure(event) {
  return isLoss(event) || event.event === "ended" && Boolean(event.exit_code);
}

const CAUSES = { silent: "it fell silent", process_ended: "its process had ended" };

function causeText({ how, cause }) {
  return cause ? `${how === "expired" ? "" : ", and expired"}, because ${CAUSES[cause] ?? cause}` : "";
}

// The text of an event, and its class. `failed` has the tokens of the leases that have ended badly.
function describe(event, failed) {
  const who = shown(event.agent);
  const name = event.shards > 1 ? `${counted(event.shards, "shard")} of ${shown(groupOf(event))}` : shownRequest(event.rows);
  switch (event.event) {
    case "granted": return [`${who} got ${name}`, failed?.has(event.token) ? "" : "good"];
    case "ended": return [`${who} no longer has ${name}: ${event.how}`
      + (event.by ? ` by ${shown(event.by)} (${event.reason})` : "") + causeText(event)
      + (event.exit_code === null ? "" : `, ${event.exit_code ? "failed with " : ""}exit code ${event.exit_code}`),
      isFailure(event) ? "bad" : ""];
    case "revoked": return [`${shown(event.by)} revoked ${name} of ${who} (${event.reason})`, "warn"];
    case "queued": return [`${who} waits for ${name}`, ""];
    case "left_queue": return [`${who} stopped waiting for ${name}: ${event.how.replaceAll("_", " ")}${causeText(event)}`, ""];
    case "lock_delay_started": return [`${name} stays closed for ${span(event.delay_ms)} after the lease of ${who}`, "warn"];
    case "not_acquired": return [`${who} didn't get ${name}: ${localTimes(event.reason)}`, ""];
    default: return [`${event.event}: ${name}`, ""];
  }
}

// For each name or set, the times at which it was held or waited for, and the failures. `leases` has the rows of each lease, and
// `start` is the start of the period. Without a majority, it is unknown what has ended.
function lanes(events, leases, start, now, isSure) {
  const lanes = new Map(), held = new Map(), waiting = new Map();
  const add = (name, className, from, to, text) => {
    if (!lanes.has(name)) lanes.set(name, []);
    lanes.get(name).push({ className, from: Math.max(from, start), to, text });
  };
  for (const event of events) {
    const at = Date.parse(event.time), name = shownNames(event.rows), who = shown(event.agent);
    if (!waiting.has(who)) waiting.set(who, []);
    const waits = waiting.get(who);
    if (event.event === "queued") waits.push({ name, who, from: at, rows: event.rows });
    if (event.event === "granted" || event.event === "left_queue") {
      // The grant of any one name has only that name, and no set.
      const endsWait = ({ rows }) => rows.some(row => row.name === event.name && (row.set?.any || row.set?.size === event.set?.size));
      const position = waits.findIndex(endsWait);
      if (position >= 0) add(name, "waiting", waits.splice(position, 1)[0].from, at, `${who} waited`);
    }
    if (event.event === "granted") held.set(event.token, { name, who, from: at });
    if (event.event === "ended") {
      add(name, isFailure(event) ? "failed" : "", held.get(event.token)?.from ?? start, at, who);
      held.delete(event.token);
    }
    if (isFailure(event)) add(name, "mark", at, at, describe(event)[0]);
  }
  for (const rows of leases) {
    held.set(rows[0].token, { name: shownNames(rows), who: shown(rows[0].agent), from: Date.parse(rows[0].since) });
  }
  for (const { name, who, from } of held.values()) add(name, isSure ? "" : "unsure", from, now, who);
  for (const { name, who, from } of [...waiting.values()].flat()) add(name, "waiting", from, now, `${who} waits`);
  return lanes;
}

// The lanes with failures, then those with waiters, then those with the latest grants. Thousands of quiet leases don't hide them.
function chooseLanes(lanes) {
  const has = (bars, className) => bars.some(bar => bar.className === className);
  const ranked = [...lanes].map(([name, bars]) => {
    return { name, bars, rank: 2 * has(bars, "mark") + has(bars, "waiting"), last: Math.max(...bars.map(bar => bar.from)) };
  });
  return ranked.sort((a, b) => b.rank - a.rank || b.last - a.last).slice(0, LANES_MAX)
    .sort((a, b) => b.rank - a.rank || (a.name < b.name ? -1 : 1));
}

// Gives the bar of each lease a `level`: the first row of its lane that is free. Shared leases and permits overlap.
function stack(bars) {
  const isLease = bar => !["waiting", "mark"].includes(bar.className);
  const ends = [], placed = [], crowds = [];
  for (const bar of bars.filter(isLease).sort((a, b) => a.from - b.from)) {
    const free = ends.findIndex(end => end <= bar.from);
    const level = free < 0 ? ends.length : free;
    if (level < LEASE_ROWS_MAX) {
      ends[level] = bar.to;
      placed.push({ ...bar, level });
      continue;
    }
    if (!(crowds.at(-1)?.to > bar.from)) crowds.push({ ...bar, className: "unsure", level, count: 0 });
    const crowd = crowds.at(-1);
    crowd.to = Math.max(crowd.to, bar.to);
    crowd.count += 1;
    crowd.text = counted(crowd.count, "more lease");
  }
  return [...placed, ...crowds, ...bars.filter(bar => !isLease(bar))];
}

function showTimeline(events, isComplete, leases, isSure) {
  const now = Math.max(Date.now(), ...events.slice(-1).map(event => Date.parse(event.time)));
  // A young cluster doesn't show an empty week.
  const known = [...events.slice(0, 1).map(event => event.time), ...(isComplete ? leases.map(([lease]) => lease.since) : [])];
  const start = Math.max(now - Number($("period").value), Math.min(...known.map(time => Date.parse(time)), now - 10_000));
  const allLanes = lanes(events, leases, start, now, isSure);
  const rows = chooseLanes(allLanes).map(({ name, bars }) => {
    const row = make("div", undefined, "lane"), track = make("div", undefined, "track");
    const stacked = stack(bars);
    const lastLevel = stacked.reduce((last, bar) => Math.max(last, bar.level ?? 0), 0);
    track.style.height = `${1.5 + lastLevel * LEASE_ROW_REM}rem`;
    for (const { className, from, to, text, level } of stacked) {
      const width = 100 * (to - from) / (now - start);
      const hasRoom = level !== undefined && width > text.length;
      const bar = make("div", hasRoom ? text : "", `bar ${className}`);
      bar.title = text;
      // A bar that has just begun stays inside its track.
      bar.style.left = `min(${100 * (from - start) / (now - start)}%, 100% - 3px)`;
      if (className !== "mark") {
        bar.style.width = `${width}%`;
        bar.style.marginTop = `${(level ?? lastLevel) * LEASE_ROW_REM}rem`;
      }
      track.append(bar);
    }
    row.append(make("div", name), track);
    return keyed(name, row);
  });
  const axis = make("div", undefined, "lane quiet"), times = make("div", undefined, "axis");
  times.append(make("span", new Date(start).toLocaleString()), make("span", "now"));
  axis.append(make("div"), times);
  const hidden = allLanes.size - rows.length;
  const note = hidden ? `The timeline leaves out ${counted(hidden, "more name")}; filter by name to see others.`
    : rows.length ? "" : isComplete ? "Nothing happened in this time." : "It is unknown what happened in this time.";
  update($("timeline"), ...(rows.length ? [...rows, axis] : []), ...(note ? [make("p", note, "quiet")] : []));
}

// `leases` has the rows of each lease that the tables show. The shards of the `groups` get no lanes.
function showHistory({ events: rows, complete, silent }, leases, groups, isSure) {
  const events = joinSets(rows);
  showTimeline(events.filter(event => !groups.has(groupOf(event))), complete, leases, isSure);
  update($("missing"), (complete ? "" : "Earlier events may be missing; filter by name, or choose a shorter time. ")
    + (silent.length ? `Without an answer from ${silent.map(shown).join(" and ")}, the requests that it refused are missing.` : ""));

  const failed = new Set(events.filter(isFailure).map(event => event.token));
  update($("events"), ...joinShards(events, groups).toReversed().map(event => {
    const item = make("li"), time = make("time", new Date(event.time).toLocaleString(), "quiet");
    time.dateTime = event.time;
    item.append(time, " ", make("span", ...describe(event, failed)));
    return keyed(item.textContent, item);
  }));
}
