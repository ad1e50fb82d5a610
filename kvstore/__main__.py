"""`python -m kvstore` is the `kvstore` command."""

import sys

try:
    from kvstore.cli.main import main
except KeyboardInterrupt:  # Imports are slow enough for Ctrl-C to arrive here.
    sys.exit(130)

if __name__ == "__main__":
    main()
