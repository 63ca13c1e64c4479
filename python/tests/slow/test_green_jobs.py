"""The exit, the signals and the forks of a job's loop that is a greenlet."""

from __future__ import annotations

import test_job_loops
from support import GEVENT


class UnderGevent(test_job_loops.Exiting):
    before = GEVENT
