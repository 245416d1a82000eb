"""A file behind a `Fence`, as a store for `orders.py`."""

import sys
import tempfile
from pathlib import Path

from leasehold import Fence
from line_process import LineProcess
from orders import FIRST_ENTRY, FIRST_TOKEN, Refused


class FileStore:
    def __init__(self, *, has_cleaner):
        self.has_cleaner = has_cleaner
        self.root = tempfile.TemporaryDirectory()
        program = Path(__file__).with_name("file_holder.py")
        self.processes = {name: LineProcess(sys.executable, program) for name in ("old", "new")}

    def create_resource(self):
        self.folder = Path(tempfile.mkdtemp(dir=self.root.name))
        Fence(self.folder / "fence").admit(FIRST_TOKEN)
        (self.folder / "content").write_text(FIRST_ENTRY)

    def observe(self):
        if self.has_cleaner:
            (self.folder / "fence.lock").unlink(missing_ok=True)
        # `Fence.largest` would wait for a holder's lock.
        token = int.from_bytes((self.folder / "fence").read_bytes()[8:16], "little")
        return token, self.entries()

    def entries(self):
        return (self.folder / "content").read_text().split()

    def has_waiter(self):
        waiting = [line.split()[5] for line in Path("/proc/locks").read_text().splitlines() if "->" in line]
        return any(str(each.process.pid) in waiting for each in self.processes.values() if each.process)

    def session(self, holder):
        return FileSession(self, holder)

    def close(self):
        for process in self.processes.values():
            process.kill()
        self.root.cleanup()


class FileSession:
    def __init__(self, store, holder):
        self.store = store
        self.holder = holder
        self.process = store.processes[holder.name]
        self.is_inside = False

    def send_token_and_read(self):
        with self.holder.request("admit", is_write=True):
            self.admit("admit")
        with self.holder.request("read"):
            return self.store.entries()

    def write(self, entries):
        with self.holder.request("admit_then"):
            self.admit("admit_then")
            self.is_inside = True
        with self.holder.request("write", is_write=True, has_lock=True):
            self.process.ask(*entries)
            self.is_inside = False

    def admit(self, command):
        if self.process.ask(command, self.holder.token, self.store.folder) == "stale":
            raise Refused

    def close(self):
        if self.is_inside:
            self.process.kill()
