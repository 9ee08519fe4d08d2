"""The command ``broker`` with a hub that never compresses, as if each swarm had a member of an earlier release."""

import sys
from unittest.mock import patch

from broker.cli import main
from broker.protocol.gossip.overlay import Overlay

if __name__ == "__main__":
    with patch.object(Overlay, "may_compress", False):
        sys.exit(main())
