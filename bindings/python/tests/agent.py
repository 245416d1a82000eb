"""An agent in a process of its own, which a test can kill. It ends with the test, because the pipe to it is then
closed."""

import sys

import leasehold

name, listen, founders, data_dir = sys.argv[1:]
with leasehold.Agent(name, listen=listen, founders=founders, data_dir=data_dir, danger_holders_gone=True):
    print("ready", flush=True)
    sys.stdin.read()
