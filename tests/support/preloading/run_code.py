"""Like `python -c CODE …`, for the preloader, which only runs modules."""

import sys

if __name__ == "__main__":
    exec(sys.argv.pop(1), {"__name__": "__main__"})
