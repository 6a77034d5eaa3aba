"""The fixture `kafka` for pytest."""

import pytest

from . import Kafka


def pytest_configure(config):
    config.addinivalue_line("markers", "kafka(brokers=1, topics={}): the options of the fixture `kafka`")


@pytest.fixture
def kafka(request):
    """New brokers for this test. `@pytest.mark.kafka(brokers=3, topics={"orders": 6})` has their options."""
    marker = request.node.get_closest_marker("kafka") or pytest.mark.kafka
    with Kafka(*marker.args, **marker.kwargs) as brokers:
        yield brokers
