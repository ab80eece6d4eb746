"""Runs private RabbitMQ nodes on loopback."""

import asyncio
import contextlib
import json
import os
import subprocess
import tempfile
from pathlib import Path

from everyday import HOST, Port, Relay


class Server(Relay):
    """A process that is ready once its `input` accepts connections."""

    async def taken(self):
        _, writer = await asyncio.open_connection(HOST, self.input.number)
        writer.close()
        return 0


class RabbitMq(Server):
    program = "RabbitMQ"

    def __init__(self, folder, name, far_end, epmd):
        """With a `far_end`, it shovels the queue `shovel` there, and deletes each message once it is confirmed."""
        super().__init__(folder, name, far_end)
        self.input, self.amqp = Port(), Port()
        shovel = {"src-uri": "amqp://", "src-queue": "shovel", "dest-uri": f"amqp://{far_end}", "dest-queue": "shovel"}
        definitions = {
            "vhosts": [{"name": "/"}],
            "users": [{"name": "guest", "password": "guest", "tags": ""}],
            "permissions": [{"user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}],
            "parameters": [{"component": "shovel", "vhost": "/", "name": "eu", "value": shovel}] if far_end else [],
        }
        self.data.mkdir()
        (self.data / "definitions.json").write_text(json.dumps(definitions))
        (self.data / "plugins").write_text("[rabbitmq_stomp, rabbitmq_shovel].\n")
        (self.data / "rabbitmq.conf").write_text(
            f"listeners.tcp.1 = {self.amqp}\nstomp.listeners.tcp.1 = {self.input}\nstomp.default_user = guest\n"
            f"stomp.default_pass = guest\nload_definitions = {self.data}/definitions.json\n"
        )
        environment = {
            "HOME": self.data,
            "ERL_EPMD_PORT": epmd.number,
            "RABBITMQ_NODENAME": f"{name}@localhost",
            "RABBITMQ_DIST_PORT": Port().number,
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
            "RABBITMQ_CONF_ENV_FILE": os.devnull,
            "RABBITMQ_CONFIG_FILE": self.data / "rabbitmq.conf",
            "RABBITMQ_ENABLED_PLUGINS_FILE": self.data / "plugins",
            "RABBITMQ_MNESIA_BASE": self.data / "mnesia",
            "RABBITMQ_LOG_BASE": self.data / "log",
            # The start script then replaces itself with the node.
            "RUNNING_UNDER_SYSTEMD": "true",
        }
        self.command = ["env", *(f"{key}={value}" for key, value in environment.items()), "/usr/lib/rabbitmq/bin/rabbitmq-server"]


def start_epmd(stack: contextlib.ExitStack) -> Port:
    """Starts Erlang's port mapper. A node would otherwise start one that outlives the benchmark."""
    port = Port()
    process = stack.enter_context(subprocess.Popen(["epmd", "-address", HOST, "-port", str(port.number)]))
    stack.callback(process.kill)
    return port


async def start_broker(stack: contextlib.ExitStack) -> Port:
    """Starts a broker that runs until the `stack` closes. Returns its STOMP port."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    broker = RabbitMq(folder, "eu", None, start_epmd(stack))
    stack.callback(broker.kill)
    await broker.start()
    return broker.input
