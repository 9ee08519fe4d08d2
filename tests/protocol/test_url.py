"""A hub's URL names the host that a browser would look up."""

import pytest

from broker.protocol.url import HubUrl


@pytest.mark.parametrize(
    ("written", "host"),
    [
        ("straße.example", "xn--strae-oqa.example"),
        ("Straße.Example:8443", "xn--strae-oqa.example:8443"),
        ("βόλος.example", "xn--nxasmm1c.example"),
        ("hub.ΒΌΛΟΣ", "hub.xn--nxasmq6b"),
        ("hub\u3002example", "hub.example"),
        ("My_Hub.example.", "my_hub.example."),
        ("xn--strae-oqa.example", "xn--strae-oqa.example"),
    ],
)
def test_a_host_name_is_converted_as_in_browsers(written: str, host: str) -> None:
    assert HubUrl.parse(f"wss://{written}").host == host


@pytest.mark.parametrize("written", ["a..example", "a" * 64, "ü..example", "a\u200db.example", "ü b.example"])
def test_an_invalid_host_name_is_refused(written: str) -> None:
    with pytest.raises(ValueError, match="is not a valid host name"):
        HubUrl.parse(f"wss://{written}")
