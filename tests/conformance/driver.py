"""The runner's end of the protocol whose commands python_driver.py shows."""

import json
import queue
import subprocess
import threading

from cluster import PATIENCE


class ClientError(Exception):
    """An error that the client reported. Its text starts with its kind."""

    def __init__(self, kind, message):
        super().__init__(f"{kind}: {message}")
        self.kind = kind


class Driver:
    """One process with the client under test."""

    def __init__(self, command):
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._lines = queue.SimpleQueue()
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self):
        with self.process.stdout as lines:
            for line in lines:
                self._lines.put(line)
        self._lines.put(None)

    def __call__(self, op, **fields):
        self.send(op, **fields)
        return self.receive()

    def send(self, op, **fields):
        print(json.dumps({"op": op, **fields}), file=self.process.stdin, flush=True)

    def has_answered(self):
        return not self._lines.empty()

    def receive(self):
        try:
            line = self._lines.get(timeout=2 * PATIENCE)
        except queue.Empty:
            raise AssertionError(f"the driver gave no answer in {2 * PATIENCE} s") from None
        assert line is not None, "the driver has exited"
        answer = json.loads(line)
        if "error" in answer:
            raise ClientError(answer["error"], answer["message"])
        return answer["ok"]

    def close(self):
        self.process.kill()
        self.process.wait()
        self.process.stdin.close()
