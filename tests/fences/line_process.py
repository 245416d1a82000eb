"""A process that answers each line of its input with one line."""

import subprocess


class LineProcess:
    def __init__(self, *command):
        self.command = command
        self.process = None

    def ask(self, *words):
        """Starts the process if it doesn't run."""
        if self.process is None:
            self.process = subprocess.Popen(self.command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        print(*words, file=self.process.stdin, flush=True)
        answer = self.process.stdout.readline()
        assert answer, f"{self.command} has ended"
        return answer.strip()

    def kill(self):
        if self.process is not None:
            self.process.kill()
            self.process.communicate()
            self.process = None
