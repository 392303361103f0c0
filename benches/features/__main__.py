"""The entry point of `python3 benches/features`."""

import sys
from pathlib import Path

if __name__ == "__main__":
    # The parent directory holds this package, and the module that starts a cluster.
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    from features.runner import main

    sys.exit(main())
