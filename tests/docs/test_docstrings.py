"""Every public class, function, method and property has a docstring."""

import griffe
import pytest

from tests.public_api import load, public_members, resolve
from tests.releases import ROOT

pytestmark = pytest.mark.lint


def undocumented(parent, seen):
    for _, member in public_members(parent):
        found = resolve(member)
        if found is None or found.path in seen or found.name.startswith("__"):
            continue
        seen.add(found.path)
        if (not found.is_attribute or "property" in found.labels) and not _has_docstring(found):
            yield found.path
        if isinstance(found, griffe.Class | griffe.Module):
            yield from undocumented(found, seen)


def _has_docstring(found):
    """An override inherits its docstring, as in `inspect.getdoc` and the API reference."""
    bases = found.parent.mro() if isinstance(found.parent, griffe.Class) else ()
    return any(one and one.docstring for one in (found, *(base.members.get(found.name) for base in bases)))


def test_the_public_api_is_documented():
    seen = set()
    assert sorted(undocumented(load(ROOT), seen)) == []
    assert "broker.spoke.spoke.Spoke.publish" in seen
