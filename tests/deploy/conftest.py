import os

import pytest
from namespace import Namespace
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


def kubernetes_namespace(request, folder, workload):
    namespace = Namespace(folder, workload)
    failures = request.session.testsfailed
    yield namespace
    if request.session.testsfailed > failures:
        namespace.print_state()
    namespace.remove()


@pytest.fixture
def app(request, tmp_path):
    yield from kubernetes_namespace(request, tmp_path, "deployment/app")


@pytest.fixture
def stateful_set(request, tmp_path):
    yield from kubernetes_namespace(request, tmp_path, "statefulset/leasehold")
