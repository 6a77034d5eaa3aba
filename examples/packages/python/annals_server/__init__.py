"""Brokers in memory that speak Kafka's protocol, for one test."""

import http.client
import json
import os
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

__all__ = ["TOOL", "AnnalsError", "Kafka"]

#: The command line tool `annals`.
TOOL = Path(__file__).with_name("annals.exe" if os.name == "nt" else "annals")


class AnnalsError(Exception):
    """The brokers have not started, or have refused a fault."""


class Kafka:
    """Starts brokers on free ports. They run until `stop`, or until this process ends.

    `topics` has the count of partitions by the name of each topic that exists from the start.

    >>> with Kafka(brokers=3, topics={"orders": 6}) as kafka:
    ...     settings = {"bootstrap.servers": kafka.bootstrap_servers}
    """

    def __init__(self, brokers=1, topics=None):
        command = [TOOL, "serve", "--in-memory", "--faults", f"--brokers={brokers}"]
        command += [f"--topic={name}:{count}" for name, count in (topics or {}).items()]
        # On Windows, the end of the input tells the tool that this process has ended.
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        url, ready = (self._process.stdout.readline().strip() for _ in range(2))
        if not ready.startswith("kafka://"):
            self._process.communicate()
            raise AnnalsError(f"annals has ended with {self._process.returncode}: see its standard error")
        self._url = urlsplit(url)
        #: The value for a client's `bootstrap.servers`.
        self.bootstrap_servers = ready.removeprefix("kafka://")

    def fault(self, fault, **fields):
        """Causes a fault, and returns the answer as a dictionary.

        >>> kafka.fault("error", code=6, on={"request": "Produce", "count": 2})
        """
        # Unlike urllib, this ignores the proxies in the environment.
        connection = http.client.HTTPConnection(self._url.netloc)
        try:
            connection.request("POST", self._url.path, json.dumps({"fault": fault, **fields}))
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status != 200:
            raise AnnalsError(text)
        return json.loads(text)

    def stop(self):
        """Ends the brokers. All records are gone."""
        if self._process.returncode is None:
            self._process.kill()
            self._process.communicate()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()
