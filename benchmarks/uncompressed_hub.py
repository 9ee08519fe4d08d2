"""The command ``broker`` with a hub that never compresses, as if all spokes were of an earlier release."""

import sys
from unittest.mock import patch

from broker.cli import main
from broker.protocol import wire
from broker.protocol.gossip.overlay import Overlay

if __name__ == "__main__":
    with patch.object(Overlay, "may_compress", False), patch.object(wire, "COMPRESSED_STREAMS", "unannounced"):
        sys.exit(main())
