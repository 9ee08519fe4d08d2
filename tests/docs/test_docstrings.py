"""Every class, function, method and property of the API page has a docstring."""

import griffe
import pytest

from tests.compatibility.names import api_objects, load
from tests.releases import ROOT

pytestmark = pytest.mark.lint


def lacks_docstring(found):
    """An override inherits its docstring, as in `inspect.getdoc` and the API reference."""
    if found.is_attribute and "property" not in found.labels:
        return False
    bases = found.parent.mro() if isinstance(found.parent, griffe.Class) else ()
    return not any(one and one.docstring for one in (found, *(base.members.get(found.name) for base in bases)))


def test_the_public_api_is_documented():
    objects = {name[-1]: found for name, found in api_objects(ROOT, load(ROOT)) if found is not None}
    assert sorted(name for name, found in objects.items() if lacks_docstring(found)) == []
    assert "broker.Spoke.publish" in objects
