"""Stand-ins for torch's streams and events. Work runs only when it is waited for, so a missing fence gives stale bytes."""

from collections import deque


class Stream:
    def __init__(self, gpu):
        self.device = gpu.device
        self.busy_until = 0.0
        self.enqueued = 0
        self._gpu = gpu
        self._pending = deque()

    def enqueue(self, work, seconds=0.0, not_before=0.0):
        with self._gpu.lock:
            self._pending.append(work)
            self.enqueued += 1
            self.busy_until = max(self.busy_until, self._gpu.clock.now(), not_before) + seconds

    def run_first(self, count):
        """Completes the first `count` pieces of work that were ever enqueued."""
        with self._gpu.lock:
            while self.enqueued - len(self._pending) < count:
                work = self._pending.popleft()
                work()

    def record_event(self, event=None):
        event = event or Event(self._gpu)
        event.record(self)
        return event

    def wait_event(self, event):
        self.enqueue(event.complete, not_before=event.due)

    def synchronize(self):
        self.record_event().synchronize()


class Event:
    def __init__(self, gpu, *, blocking=False):
        self.due = 0.0
        # Runs the work that precedes the event.
        self.complete = lambda: None
        self._gpu = gpu
        self._is_blocking = blocking

    def record(self, stream=None):
        stream = stream or self._gpu.current_stream()
        with self._gpu.lock:
            count = stream.enqueued
            self.due = stream.busy_until
        self.complete = lambda: stream.run_first(count)

    def query(self):
        is_reached = self._gpu.clock.now() >= self.due
        if is_reached:
            self.complete()
        return is_reached

    def synchronize(self):
        # CUDA keeps a core busy while it waits for a stream, or for an event that is not a blocking one.
        self._gpu.meter.add(spinning_waits=int(not self._is_blocking))
        self._gpu.clock.sleep_until(self.due)
        self.complete()
