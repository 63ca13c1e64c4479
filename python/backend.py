"""The build backend: maturin, after a check of the operating system. Without it, a build would fail only after minutes."""

import sys

if sys.platform == "win32":
    sys.exit("Tenure's Python package does not run on Windows, because it needs the command tenure. Use WSL.")

from maturin import *  # noqa: F403
