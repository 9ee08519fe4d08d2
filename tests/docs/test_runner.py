"""The runner for documentation code, on small documents: it runs the right blocks, and fails when they fail."""

from __future__ import annotations

import os
import textwrap
from pathlib import Path

import pytest

from tests.docs import runner
from tests.docs.blocks import DocumentError, parse

MAKEFILE = "test: setup  ## tests\ndemo:\n"


def run(markdown: str, directory: Path, *, timeout: float = 20.0) -> None:
    runner.run("sample.md", "# Sample\n" + textwrap.dedent(markdown), directory, makefile=MAKEFILE, timeout=timeout)


def assert_fails(markdown: str, directory: Path, match: str, *, timeout: float = 20.0) -> None:
    with pytest.raises(DocumentError, match=match):
        run(markdown, directory, timeout=timeout)


def test_blocks_have_tag_text_and_line() -> None:
    markdown = "# x\n```python\na\n```\n- item\n  ````text\n  ```inner\n  ````\n"
    assert [(b.line, b.tag, b.text) for b in parse("d", markdown)] == [(3, "python", "a"), (7, "text", "```inner")]


@pytest.mark.parametrize("markdown", ["```\nx\n```", "```pyhton\nx\n```"], ids=["no tag", "misspelt"])
def test_an_unknown_tag_is_an_error(markdown: str, tmp_path: Path) -> None:
    assert_fails(markdown, tmp_path, "sample.md:2: unknown tag")


def test_an_open_block_is_an_error() -> None:
    with pytest.raises(DocumentError, match=r"d:2: the block is never closed"):
        parse("d", "a\n```python\nx = 1\n")


@pytest.mark.slow
def test_blocks_build_on_those_before_them(tmp_path: Path) -> None:
    run(
        """
        ```bash
        # a comment
        NAME="two words"
        cat > file <<END
        $NAME

        END
        for i in 1 2; do
            echo $i >> file
        done
        ```
        ```python
        # count.py
        from pathlib import Path

        words = Path("file").read_text().split()
        assert words == ["two", "words", "1", "2"]
        ```
        ```python
        from count import words

        assert len(words) == 4
        ```
        ```bash
        python count.py
        test "$(head -1 file)" = "$NAME"
        ```
        """,
        tmp_path,
    )


@pytest.mark.slow
def test_the_shell_finds_this_environment_and_no_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BROKER_OPEN", "1")
    run('```bash\npython -c "import pytest"\ntest -z "${BROKER_OPEN-}"\ntest "$HOME" != ~root\n```', tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("block", "match"),
    [
        ("bash\ntrue\nls /nowhere\ntrue", "line 4: ls /nowhere: ended with 2"),
        ("bash\nif true; then", "syntax error"),
        ("bash\nno-such-command-here", "ended with 127"),
        ("bash\ntrue && false", "line 3: false: ended with 1"),
        ("bash\nexit 3", "sample.md ended with 3"),
        ("bash\nsleep 60", "did not end within"),
        ("bash\nsleep 60 &\nexit 4 &\nsleep 0.1", "background command 2: ended with 4"),
        ("bash\npython -c 'import time; time.sleep(60)' &\nwait", "did not end within"),
        ("python\n1 / 0", "ZeroDivisionError"),
        ("python\nx = = 1", "SyntaxError"),
        ("bash make\nmake test\nmake tset", r"sample\.md:4: 'make tset' is not a make line"),
        ("bash make\nrm -rf x", "is not a make line"),
    ],
)
def test_a_failing_block_fails_the_document(block: str, match: str, tmp_path: Path) -> None:
    assert_fails(f"```{block}\n```", tmp_path, match, timeout=1 if "within" in match else 20)


@pytest.mark.slow
def test_a_background_command_runs_until_the_end_and_may_drain(tmp_path: Path) -> None:
    run(
        """
        ```bash
        cat > server.py <<END
        import os, pathlib, signal
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        pathlib.Path("pid").write_text(str(os.getpid()))
        signal.sigwait([signal.SIGTERM])
        pathlib.Path("drained").touch()
        END
        python server.py &  # a comment
        until test -s pid; do sleep 0.05; done
        ```
        ```bash
        kill -0 "$(cat pid)"
        test ! -e drained
        ```
        """,
        tmp_path,
    )
    assert (tmp_path / "drained").exists()
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "pid").read_text()), 0)


def test_text_data_and_make_blocks_are_not_run(tmp_path: Path) -> None:
    run('```text\nexit 1\n```\n```json\n{\n```\n```bash make\nmake test  # all\nmake demo ARGS="x"\n\n```', tmp_path)
