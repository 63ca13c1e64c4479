"""The checks of the build backend."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from support import HANG

PACKAGE = Path(__file__).parents[2]


def errors_of_import(folder: Path | str) -> str:
    line = [sys.executable, "-B", "-c", "import sys; sys.modules['maturin'] = sys; import backend"]
    return subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=HANG, check=False).stderr


class Backend(unittest.TestCase):
    def test_only_a_copy_outside_the_repository_asks_for_a_newer_pip(self) -> None:
        self.assertEqual(errors_of_import(PACKAGE), "")
        with tempfile.TemporaryDirectory() as copy:
            for name in ("backend.py", "pyproject.toml"):
                shutil.copy(PACKAGE / name, copy)
            self.assertIn("--upgrade pip", errors_of_import(copy))
