import os

import pytest
from support import ROOT, Project, docker, private_network, run, unique_name


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    yield project
    project.remove()


@pytest.fixture
def network():
    with private_network() as network:
        yield network


@pytest.fixture(scope="session")
def image(tmp_path_factory):
    """The image of the recipe for a built program."""
    folder, name = tmp_path_factory.mktemp("image"), unique_name()
    run(ROOT / "deploy/prepare", os.path.abspath(os.environ["LEASEHOLD_PROGRAM"]), cwd=folder)
    docker("build", "--tag", name, "image", cwd=folder)
    yield name
    docker("rmi", name)
