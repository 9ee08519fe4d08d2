"""The operations that differ between Unix and Windows.

unix.py and windows.py define the same names, and unix.py documents them. Other code names Windows only to leave out
what is not ported (docs/decisions/0070).
"""

import sys

if sys.platform == "win32":
    from broker.runtime.system.windows import *  # noqa: F403
else:
    from broker.runtime.system.unix import *  # noqa: F403
