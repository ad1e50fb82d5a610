import pytest
from guest import prepare


@pytest.fixture(scope="session")
def folder(tmp_path_factory):
    """Returns a folder with the guests' kernel and initramfs."""
    prepare(made := tmp_path_factory.mktemp("guests"))
    return made
