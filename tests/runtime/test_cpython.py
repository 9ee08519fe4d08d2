"""Each use of the interpreter's internals gives its real answer, not its fallback, and no other module has one.

tests/test_packaging.py runs this file on the newest Python too.
"""

import asyncio
import functools
import gc
import re
import signal
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from pathlib import Path
from selectors import EVENT_READ, EVENT_WRITE
from unittest.mock import AsyncMock

import pytest

import broker
import broker.runtime.loop
from broker.runtime import cpython
from broker.runtime import loop as runtime_loop

PACKAGE = Path(broker.__file__).parent
TRICKS = re.compile(
    r"""
    \b(import|from)\ (dis|opcode|_asyncio)\b
    | \b(__code__|__closure__|co_[a-z]+|f_(back|code|locals|globals|lasti)|tb_frame|(cr|gi|ag)_(frame|code))\b
    | \b(currentframe|walk_stack|walk_tb|extract_stack|inspect\.stack|getclosurevars|gc\.get_refer\w+)\b
    | \b(asyncio(\.\w+)*|sys|threading|loop|task)\._[a-z]
    | \bfrom\ asyncio[\w.]*\ import\ .*\b_[a-z]
    | \b(get|set|has)attr\([\w.]*(loop|task),\ "_
    | \bsetattr\([\w.]*loop\b
    | (\b|_)loop(\(\))?\.\w+\ =\ |\bdel\ [\w.]*loop\.
    """,
    re.VERBOSE,
)
ALLOWED = {
    "cli/serve.py": ("walk_tb", "f_code", "f_globals"),  # only to print the file and line of an error
}

mark = ContextVar("mark", default="unset")


@pytest.mark.lint
def test_no_other_module_uses_the_interpreters_internals():
    found = [
        f"{name}:{number}: {line.strip()}"
        for path in PACKAGE.rglob("*.py")
        if (name := path.relative_to(PACKAGE).as_posix()) != "runtime/cpython.py"
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if (match := TRICKS.search(line)) and match[0] not in ALLOWED.get(name, ())
    ]
    assert found == [], "move these into broker/runtime/cpython.py, with a test that fails if they fall back"


@pytest.mark.lint
@pytest.mark.parametrize(
    "line",
    [
        "import dis",
        "names = function.__code__",
        "frame.f_locals",
        "sys._getframe()",
        "asyncio.tasks._enter_task(loop, task)",
        "from asyncio import Task, _leave_task",
        'getattr(self._loop, "_thread_id", None)',
        "self._loop.stop = stop",
        'setattr(loop, "stop", stop)',
    ],
)
def test_a_trick_is_recognised(line):
    assert TRICKS.search(line)


def test_a_coroutine_without_a_suspension_never_waits():
    async def returns(numbers):
        with suppress(KeyError):
            return [number for number in numbers if number], sum(number for number in numbers)

    async def awaits(other):
        await other

    async def enters(lock):
        async with lock:
            pass

    async def iterates(items):
        return [item async for item in items]

    async def yields():
        yield

    assert cpython.never_waits(returns)
    assert not any(map(cpython.never_waits, (awaits, enters, iterates, yields, lambda: None, len, AsyncMock())))


def test_a_wrapper_that_only_forwards_its_arguments():
    function, other = lambda *args, **named: None, print

    async def traced(*args, **named):
        try:
            return await function(*args, **named)
        finally:
            other(named)

    def forwards(wrapper):
        return cpython.only_forwards_arguments(functools.wraps(function)(wrapper))

    assert forwards(traced)
    assert forwards(lambda *args: function(*args))
    assert forwards(lambda *args, **named: function(*args, **named))
    assert not forwards(lambda *args: other(args) or function(*args))
    assert not forwards(lambda *args: other(*args))
    assert not forwards(lambda *args: function(1, *args))
    assert not forwards(lambda *args, **named: function(*args, extra=1) and function(args, named))
    assert not forwards(lambda event: function(event))


class ForeignLoop(asyncio.SelectorEventLoop):
    """A loop without a frame of asyncio's ``run_until_complete``, like uvloop."""

    def run_until_complete(self, future):
        (task := asyncio.ensure_future(future, loop=self)).add_done_callback(lambda _: self.stop())
        self.run_forever()
        return task.result()


@pytest.mark.parametrize("has_runner", [False, True])
def test_the_main_task_is_found_from_another_task(has_runner):
    async def other():
        return cpython.main_task()

    async def main():
        assert await asyncio.create_task(other()) is asyncio.current_task()

    with asyncio.Runner(loop_factory=ForeignLoop if has_runner else asyncio.SelectorEventLoop) as runner:
        (runner.run if has_runner else runner.get_loop().run_until_complete)(main())
    assert cpython.main_task() is None


def test_the_signal_handler_of_asyncio_run_is_recognised():
    async def main():
        assert cpython.main_task_of(signal.getsignal(signal.SIGINT)) is asyncio.current_task()

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(main())
    assert cpython.main_task_of(signal.default_int_handler) is None


@pytest.mark.parametrize("error", [OSError(), SystemExit(3)], ids=repr)
def test_a_cancelled_task_learns_what_ends_the_program(error):
    seen = []

    async def bystander():
        seen.append((cpython.error_in_progress(), cpython.exit_in_progress()))
        try:
            await asyncio.Event().wait()
        finally:
            found = cpython.exit_in_progress()
            seen.append((cpython.error_in_progress(), found and (found[0], found[1][mark])))

    async def culprit():
        mark.set("culprit")
        raise error

    async def main():
        waiting = asyncio.create_task(bystander())
        await asyncio.create_task(culprit())
        await waiting

    def program():
        with suppress(type(error)):
            asyncio.run(main())

    (thread := threading.Thread(target=program)).start()  # asyncio.run would unset this thread's event loop
    thread.join()
    assert seen == [(None, None), (error, (error, "culprit") if isinstance(error, SystemExit) else None)]


def test_the_modules_of_a_traceback():
    with pytest.raises(TypeError) as raised:
        re.compile(None)
    assert cpython.modules_in_traceback(raised.value)[:2] == [__name__, "re"]


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, broker.runtime.loop.new_event_loop])
def test_the_running_loop_and_its_thread(new_loop):
    async def main():
        assert cpython.running_loop() is asyncio.get_running_loop()
        assert getattr(cpython.running_loop(), cpython.LOOP_THREAD) == threading.get_ident()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())
    assert cpython.running_loop() is None


async def test_a_callback_runs_as_a_task_in_a_context_of_its_own():
    loop, seen = asyncio.get_running_loop(), []
    await (placeholder := asyncio.create_task(asyncio.sleep(0)))

    def function(value):
        mark.set(value)
        seen.append(asyncio.current_task())

    def callback():
        seen.extend([cpython.run_as_task(loop, placeholder, function, "set"), asyncio.current_task(), mark.get()])

    assert not cpython.run_as_task(loop, placeholder, function, "inside a task")
    loop.call_soon(callback)
    await asyncio.sleep(0)
    assert seen == [placeholder, True, None, "unset"]


def test_the_default_threshold_of_the_garbage_collector_is_known():
    first = int(subprocess.check_output([sys.executable, "-IS", "-c", "import gc; print(gc.get_threshold()[0])"]))
    before = gc.get_threshold()
    try:
        for threshold in (first, first + 1):
            gc.set_threshold(threshold)
            assert cpython.has_default_gc_threshold() == (threshold == first)
    finally:
        gc.set_threshold(*before)


@pytest.mark.parametrize("name", ["run_in_executor", "shutdown_default_executor"])
def test_asyncio_calls_a_wrapped_method_of_its_loop(name):
    calls = []

    def wrapper(method, *args):
        calls.append(method.__name__)
        return method(*args)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert cpython.wrap_loop_method(runner.get_loop(), name, wrapper)
        assert runner.run(asyncio.to_thread(int, "1")) == 1
    assert calls == [name]


def test_the_end_of_the_main_task_is_intercepted_once():
    calls = []

    async def main():
        assert cpython.before_stop(asyncio.get_running_loop(), lambda: calls.append("stop"))

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(main())
        assert calls == ["stop"]
    assert calls == ["stop"]


def test_busy_sockets_take_turns(monkeypatch):
    monkeypatch.setattr(runtime_loop, "MAX_READY_SOCKETS", 2)
    with ExitStack() as stack, runtime_loop.DrivingSelector() as selector:
        monkeypatch.setattr(selector, "drive", lambda _: True)
        wanted = {}
        for _ in range(3):
            reader, writer = map(stack.enter_context, socket.socketpair())
            writer.send(b"x")
            wanted[selector.register(reader, EVENT_READ)] = EVENT_READ
            wanted[selector.register(writer, EVENT_READ | EVENT_WRITE)] = EVENT_WRITE
        assert sorted(one for _ in range(3) for one in by_fd(selector.select(0))) == sorted(by_fd(wanted.items()))


def by_fd(ready):
    return [(key.fd, events) for key, events in ready]
