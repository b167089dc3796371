"""Runs those of docker-py's integration tests that apply to a cluster, with the client that is installed.

Usage: docker_py.py FOLDER [pytest's options]. FOLDER has `tests` of the source package; DOCKER_HOST is our socket.
"""

import os
import sys
import types

import docker
import pytest

# Only what is named here runs. Others create containers, images, volumes or plugins, or found a swarm with settings of
# their own. Some pull from Docker Hub, and `ConnectionTimeoutTest` calls an address outside: read a test before you add it.
SELECTED = {
    "api_client_test.py": ["InformationTest", "AutoDetectVersionTest", "UnixconnTest"],
    "api_config_test.py": ["ConfigAPITest"],
    "api_image_test.py": ["ListImagesTest"],
    "api_network_test.py::TestNetworks": [
        "test_list_networks",
        "test_inspect_network",
        "test_create_network_with_ipam_config",
        "test_create_network_with_host_driver_fails",
        "test_remove_network",
        "test_create_check_duplicate",
        "test_create_internal_networks",
        "test_create_network_with_labels",
        "test_create_network_with_labels_wrong_type",
        "test_create_network_attachable",
        "test_create_network_ingress",
        "test_prune_networks",
        "test_create_inspect_network_with_scope",
        "test_create_remove_network_with_space_in_name",
    ],
    "api_secret_test.py": ["SecretAPITest"],
    "api_service_test.py": ["ServiceTest"],
    "api_swarm_test.py::SwarmTest": ["test_list_nodes", "test_inspect_node", "test_update_node", "test_remove_main_node"],
    "api_volume_test.py::TestVolumes": ["test_inspect_nonexistent_volume", "test_remove_nonexistent_volume"],
    "client_test.py": ["ClientTest", "CancellableEventsTest"],
    "models_networks_test.py": ["NetworkCollectionTest"],
    "models_nodes_test.py": ["NodesTest"],
    "models_services_test.py": ["ServiceTest"],
    "models_swarm_test.py::SwarmTest": ["test_join_on_already_joined_swarm"],
}

# They give containers the addresses of public name servers.
LEFT_OUT = {
    "api_service_test.py::ServiceTest::test_create_service_with_hosts",
    "api_service_test.py::ServiceTest::test_create_service_with_dns_config",
}

NETWORKS = "api_network_test.py::TestNetworks::"

# Each must fail, and with these words. The second text is the reason.
FAILING = {
    NETWORKS + "test_inspect_network": ("'overlay' == 'bridge'", "a network without a driver is an overlay"),
    NETWORKS + "test_create_inspect_network_with_scope": ("field Scope", "no network is local to a node"),
    NETWORKS + "test_create_network_with_ipam_config": ("field IPAM.Config.IPRange", "only the subnet is chosen"),
    NETWORKS + "test_create_check_duplicate": ("already exists", "two networks cannot have one name"),
    NETWORKS + "test_create_remove_network_with_space_in_name": ("is not a name", "names have no spaces"),
    NETWORKS + "test_create_network_ingress": ("cannot be removed", "published ports have no network to replace"),
    "api_service_test.py::ServiceTest::test_create_service_with_generic_resources": (
        "cannot choose one by name",
        "a task reserves a number of generic resources",
    ),
    "models_nodes_test.py::NodesTest::test_list_get_update": ("field Name", "nodes cannot be renamed"),
}


def name(item):
    return item.nodeid.rpartition("integration/")[2]


def found_swarm(client, *_args, **_settings):
    return client.info()["Swarm"]["NodeID"]


def leave_swarm(client, force=False):
    """The cluster stays, and loses what a swarm that was left would take with it."""
    for service in client.services():
        client.remove_service(service["ID"])
    for network in client.networks(filters={"type": "custom"}):
        if network["Name"] not in ("ingress", "default"):
            client.remove_network(network["Id"])
    for secret in client.secrets():
        client.remove_secret(secret["ID"])
    for config in client.configs():
        client.remove_config(config["ID"])
    return True


class Plugin:
    def pytest_collection_modifyitems(self, items):
        unknown = (LEFT_OUT | FAILING.keys()) - set(map(name, items))
        if unknown:
            raise pytest.UsageError(f"these tests are not among the selected: {unknown}")
        items[:] = [item for item in items if name(item) not in LEFT_OUT]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item, call):
        report = yield
        if call.when == "call" and name(item) in FAILING:
            words, reason = FAILING[name(item)]
            if report.passed:
                report.outcome, report.longrepr = "failed", "it passes: take it out of FAILING"
            elif words in str(call.excinfo.value):
                report.outcome, report.wasxfail = "skipped", reason
        return report


def main(folder, *options):
    docker.APIClient.init_swarm = found_swarm
    docker.APIClient.leave_swarm = leave_swarm
    # Their helpers import it for the tests over SSH.
    sys.modules["paramiko"] = types.ModuleType("paramiko")
    # From 1.44 on Docker, too, has no `Networks` beside the task, which these tests read.
    os.environ["DOCKER_TEST_API_VERSION"] = "1.43"
    os.chdir(folder)
    tests = [f"tests/integration/{place}::{test}" for place, tests in SELECTED.items() for test in tests]
    # Their conftest.py pulls an image. What they mark as flaky has to pass here. Some of them wait without a bound.
    ours = ["--noconftest", "--runxfail", "--timeout=60", "-p", "no:cacheprovider", "-c", os.devnull, "--rootdir=."]
    return pytest.main([*ours, "--quiet", "--tb=short", "-rfEx", *options, *tests], plugins=[Plugin()])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
