"""A Python service that keeps taking locks. Each key is new, so none can be busy."""

import itertools
import time

import tenure

client = tenure.Client()
for number in itertools.count():
    try:
        with client.lock(f"python/{number}", wait=0, ttl=4):
            print("ok lock")
    except tenure.Busy as error:
        print(f"false answer: {error}")
    except tenure.Error as error:
        print(f"error: {error}")
    time.sleep(0.4)
