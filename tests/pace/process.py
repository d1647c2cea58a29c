"""Forked processes, which need not import vLLM again."""

import ctypes
import gc
import multiprocessing
import os
import signal
import sys
import traceback

PR_SET_PDEATHSIG = 1


class Child:
    """Runs ``serve(pipe, *arguments)``, and ends with the thread that made it. If it fails, reading `pipe` raises `EOFError`."""

    def __init__(self, serve, *arguments):
        self.pipe, childs_end = multiprocessing.Pipe()
        sys.stdout.flush()
        self.pid = os.fork()
        if self.pid == 0:
            try:
                # A collection would touch, and so copy, all of the parent's objects.
                gc.freeze()
                ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
                serve(childs_end, *arguments)
            except Exception:
                traceback.print_exc()
            finally:
                # The parent's clean-up, such as that of its nodes, must not run here.
                os._exit(1)
        childs_end.close()

    def kill(self):
        if not self.pipe.closed:
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)
            self.pipe.close()
