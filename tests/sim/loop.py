"""An asyncio event loop on the virtual clock of a simulated process, for product code that runs as a task."""

import asyncio
from contextlib import contextmanager
from contextvars import copy_context

from tests.sim.world import Failure, Timer

__all__ = ["SimLoop", "run_now"]

THREAD_SECONDS = (0.0, 0.001, 0.02)
"""The possible durations of a job in a thread."""


class SimLoop(asyncio.AbstractEventLoop):
    """Runs callbacks as timers of its process, so they wait while that is frozen, and end with it."""

    def __init__(self, process):
        self._process = process
        self._rng = process.world.rng("threads", process.name)
        self._tasks = {}
        self._timers = {}

    @contextmanager
    def running(self):
        before = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            yield
        finally:
            asyncio._set_running_loop(before)

    def time(self):
        return self._process.now

    def call_later(self, delay, callback, *args, context=None):
        timer = Timer((context or copy_context()).run, (callback, *args))
        self._timers[timer] = None
        self._process.later(delay, lambda: self._fire(timer))
        return timer

    def _fire(self, timer):
        del self._timers[timer]
        timer()

    def call_at(self, when, callback, *args, context=None):
        # Rounding must not let a task wake just before its deadline, and then wait for no time again and again.
        return self.call_later(when - self.time() + 1e-6, callback, *args, context=context)

    def call_soon(self, callback, *args, context=None):
        return self.call_later(0.0, callback, *args, context=context)

    call_soon_threadsafe = call_soon

    def create_future(self):
        return asyncio.Future(loop=self)

    def create_task(self, coro, **options):
        task = asyncio.Task(coro, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task):
        """Let a task's exception end the run."""
        del self._tasks[task]
        if not task.cancelled():
            task.result()

    def run_in_executor(self, executor, work, *args):
        """Do a thread's job without one. Other code can run before the job, and between it and its result."""
        future = self.create_future()

        def run():
            try:
                outcome = future.set_result, work(*args)
            except Exception as error:
                outcome = future.set_exception, error
            self.call_later(self._rng.choice(THREAD_SECONDS), finish, *outcome)

        def finish(report, value):
            if not future.cancelled():
                report(value)

        self.call_later(self._rng.choice(THREAD_SECONDS), run)
        return future

    def close(self):
        """End the tasks where they wait, as a kill does."""
        with self.running():
            for task in self._tasks:
                task.get_coro().close()

    def unwind(self):
        """After a run, cancel the tasks and let their clean-up finish, which `close` cannot do if that waits."""
        with self.running():
            for task in self._tasks:
                task.remove_done_callback(self._on_done)
                task.cancel()
            while not all(task.done() for task in self._tasks):
                self._fire(next(iter(self._timers)))

    def get_debug(self):
        return False

    def call_exception_handler(self, context):
        """Ignore asyncio's complaints about the tasks that `close` has ended."""


def run_now(waiting):
    """Run a coroutine that must not suspend, and return its result."""
    try:
        waiting.send(None)
    except StopIteration as done:
        return done.value
    raise Failure("a coroutine suspended although it had nothing to wait for")
