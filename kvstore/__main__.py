"""`python -m kvstore` is the `kvstore` command."""

import sys

try:
    from kvstore.cli.main import main
except KeyboardInterrupt:  # Exit without a traceback on Ctrl-C during the import.
    sys.exit(130)

if __name__ == "__main__":
    main()
