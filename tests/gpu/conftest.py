"""Fixtures for the fake CUDA driver. A test fails if the driver has recorded a fault."""

import pytest
from gpu import stand_in


@pytest.fixture(scope="session")
def driver(tmp_path_factory):
    return stand_in(tmp_path_factory.getbasetemp())


@pytest.fixture
def gpu(driver):
    yield driver
    driver.fake_plant(b"")
    driver.fake_settle()
    assert driver.fake_faults() == b""
