"""A Python service that observes an election, and keeps taking locks. Each key is new, so none can be busy."""

import itertools
import threading
import time

import tenure

client = tenure.Client()


def observe() -> None:
    while True:
        has_read = False
        try:
            for _ in client.election("service").observe():
                has_read = True
                print("ok observe")
        except tenure.Unsupported as error:
            # A missing database ends the iteration, as the reference says. Tables that vanish must not.
            if has_read and "tenure init" in str(error):
                raise
            time.sleep(0.4)


observer = threading.Thread(target=observe)
for number in itertools.count():
    try:
        with client.lock(f"python/{number}", wait=0, ttl=4) as lease:
            lease.extend(4)
            print("ok lock")
        if observer.ident is None:
            observer.start()
    except tenure.Busy as error:
        print(f"false answer: {error}")
    except tenure.Error as error:
        print(f"error: {error}")
    time.sleep(0.4)
