"""Runs an old and a new holder of a lease against a store, in every order of their requests.

Each holder has a thread, which stops before each request. The search chooses who goes on, and what happens to that
request. It repeats the run with a new resource for every sequence of choices, with at most one fault in a run.
"""

import threading
import time
from contextlib import closing, contextmanager
from enum import Enum

# They are equal as floating-point numbers, and in the wrong order as text.
OLD_TOKEN = 10**18 - 1
NEW_TOKEN = 10**18 + 1
# The content of a resource is a list of entries. A holder with this token has written the first one.
FIRST_TOKEN = 1
FIRST_ENTRY = "first"
PATIENCE_SECONDS = 60


class Refused(Exception):
    """The store says that the lease is lost."""


class NoAnswer(Exception):
    """The holder doesn't know what has become of its request."""


class Violation(AssertionError):
    """A fence has broken its promise."""


class Fate(Enum):
    ANSWERED = "is answered"
    ANSWER_LOST = "loses its answer"
    DEATH_BEFORE = "is never sent: the holder dies"
    DEATH_AFTER = "arrives, and the holder dies"


class Holder:
    """Sends its token, reads, and writes: either one more entry, or the same content."""

    def __init__(self, name, token, adds_entry):
        self.name = name
        self.token = token
        self.adds_entry = adds_entry
        self.next_request = None
        self.next_is_write = False
        self.has_lock = False
        self.is_dead = False
        self.has_lost_answer = False
        self.is_writing = False
        # Whether a request of its write was sent before the new holder's token was stored.
        self.wrote_in_time = False
        self.outcome = None
        self.fate = None
        self.turn = threading.Semaphore(0)

    @contextmanager
    def request(self, name, *, is_write=False, has_lock=False):
        """Waits until the search lets this request through. `has_lock`: the holder is inside a transaction."""
        if self.is_dead:
            raise NoAnswer
        self.next_is_write = is_write
        self.has_lock = has_lock
        self.next_request = name
        self.turn.acquire()

        self.is_dead = self.fate in (Fate.DEATH_BEFORE, Fate.DEATH_AFTER)
        self.has_lost_answer |= self.fate is Fate.ANSWER_LOST
        if self.fate is Fate.DEATH_BEFORE:
            raise NoAnswer
        yield
        if self.fate is not Fate.ANSWERED:
            raise NoAnswer

    def faults(self):
        """A lost answer to a read, or a death without a lock, shows the store nothing that another order doesn't."""
        after_write = [Fate.ANSWER_LOST, Fate.DEATH_AFTER] if self.next_is_write else []
        return after_write + ([Fate.DEATH_BEFORE] if self.has_lock else [])

    def go_on(self, fate):
        self.fate = fate
        self.next_request = None
        self.has_lock = False
        self.turn.release()

    def run(self, store):
        try:
            with closing(store.session(self)) as session:
                outcome = self.attempt(session)
                if outcome == "unknown" and self.has_lost_answer and self.attempt(session) == "written":
                    outcome = "written"
            self.outcome = "dead" if self.is_dead else outcome
        except Exception as error:
            self.outcome = error

    def attempt(self, session):
        try:
            self.is_writing = False
            entries = session.send_token_and_read()
            if self.adds_entry and self.name not in entries:
                entries = [*entries, self.name]
            self.is_writing = True
            session.write(entries)
        except Refused:
            return "refused"
        except NoAnswer:
            return "unknown"
        return "written"


class Run:
    """One order of the requests, and the checks of it."""

    def __init__(self, store, old_adds, new_adds, may_fail):
        self.store = store
        self.old = Holder("old", OLD_TOKEN, old_adds)
        self.new = Holder("new", NEW_TOKEN, new_adds)
        self.holders = [self.old, self.new]
        self.may_fail = may_fail
        self.steps = []

    def play(self, choices):
        """Follows these choices, and then takes each first one. Returns the sequences that it has passed over."""
        self.store.create_resource()
        self.token, self.entries = self.store.observe()
        threads = [threading.Thread(target=each.run, args=[self.store], daemon=True) for each in self.holders]
        for thread in threads:
            thread.start()

        passed_over = []
        try:
            self.settle()
            while options := self.options():
                if len(self.steps) == len(choices):
                    passed_over += [[*choices, other] for other in range(1, len(options))]
                    choices = [*choices, 0]
                self.step(*options[choices[len(self.steps)]])
            self.check_outcomes()
        finally:
            for holder in self.holders:
                holder.go_on(Fate.DEATH_BEFORE)
            for thread in threads:
                thread.join(PATIENCE_SECONDS)
        return passed_over

    def options(self):
        ready = [holder for holder in self.holders if holder.next_request]
        faults = [(holder, fault) for holder in ready for fault in holder.faults() if self.may_fail]
        return [(holder, Fate.ANSWERED) for holder in ready] + faults

    def settle(self):
        """Waits until each holder stands before a request, has ended, or waits for the other's lock in the store."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        for holder, other in (self.holders, reversed(self.holders)):
            while not (holder.next_request or holder.outcome or (other.has_lock and self.store.has_waiter())):
                self.require(time.monotonic() < deadline, f"the {holder.name} holder hangs")
                time.sleep(0.001)
            if isinstance(holder.outcome, Exception):
                raise holder.outcome

    def step(self, holder, fate):
        self.steps.append(f"{holder.name}: {holder.next_request} {fate.value}")
        self.may_fail &= fate is Fate.ANSWERED
        is_late = holder is self.old and self.token == NEW_TOKEN
        holder.wrote_in_time |= holder.is_writing and holder.next_is_write and not is_late
        holder.go_on(fate)
        self.settle()

        token, entries = self.store.observe()
        self.require(token >= self.token, "the stored token has fallen")
        self.require(entries == self.entries or not is_late, "a late write has changed the content")
        self.require(entries[: len(self.entries)] == self.entries, "a stored entry is lost")
        self.require(len(entries) == len(set(entries)), "a write was applied twice")
        self.require(self.old.outcome in (None, "written", "dead") or token == NEW_TOKEN, "a valid holder has failed")
        self.token = token
        self.entries = entries

    def check_outcomes(self):
        self.require(self.new.outcome in ("written", "dead"), "a valid holder has failed")
        for holder in self.holders:
            is_stored = holder.name in self.entries
            if holder.outcome == "written":
                self.require(holder.wrote_in_time, "a late write was acknowledged")
                self.require(is_stored or not holder.adds_entry, "an acknowledged write is lost")
            if holder.outcome == "refused":
                self.require(not is_stored, "a refused write was applied")

    def require(self, holds, problem):
        if not holds:
            raise Violation("\n  ".join([f"{problem}, after:", *self.steps]))


def try_every_order(store, *, old_adds, new_adds, with_faults):
    """Returns the old holder's outcome in each run."""
    outcomes = []
    pending = [[]]
    while pending:
        run = Run(store, old_adds, new_adds, with_faults)
        pending += run.play(pending.pop())
        outcomes.append(run.old.outcome)
    return outcomes
