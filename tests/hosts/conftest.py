import pytest
from guest import prepare


@pytest.fixture(scope="session")
def folder(tmp_path_factory):
    """It has the guests' kernel and their first file system."""
    prepare(made := tmp_path_factory.mktemp("guests"))
    return made
