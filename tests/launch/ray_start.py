"""`ray start` without address discovery, which connects a socket to a public name server even with `--node-ip-address`.

RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0 turns discovery off in all of Ray's processes, but `ray start` then refuses to join a
cluster. So this process alone ignores the variable, and takes its address from its host name.
"""

import socket

from ray._private import ray_constants, services
from ray.scripts import scripts

assert not ray_constants.ENABLE_RAY_CLUSTER, "address discovery is on"
assert hasattr(services, "node_ip_address_from_perspective"), "this Ray discovers addresses in another way"

services.node_ip_address_from_perspective = lambda _: socket.gethostbyname(socket.gethostname())
ray_constants.ENABLE_RAY_CLUSTER = True
scripts.start()
