"""Finds a failing service through `clusterctl mcp`, proposes a rollback, and waits for the approval.

The arguments are the command line of the server.
"""

import asyncio
import json
import sys

from mcp import Client, StdioServerParameters


async def main():
    async with Client(StdioServerParameters(command=sys.argv[1], args=sys.argv[2:])) as client:

        async def call(tool, **arguments):
            result = await client.call_tool(tool, arguments)
            assert not result.is_error, result
            text = result.content[0].text
            assert len(text) <= 32 * 1024 and "hunter2" not in text, text
            return json.loads(text)

        tools = (await client.list_tools()).tools
        assert [tool.name for tool in tools if not tool.annotations.read_only_hint] == ["propose"]
        services = (await call("overview"))["services"]
        (name,) = [service["name"] for service in services if "paused" in json.dumps(service["rollout"])]
        assert "cannot open the database" in json.dumps(await call("logs", service=name))
        for tool in ["inspect", "explain", "events"]:
            assert name in json.dumps(await call(tool, service=name))
        assert (await client.call_tool("inspect", {"service": name, "context": "admin"})).is_error

        number = (await call("propose", service=name, rollback_to=0, reason="revision 2 exits"))["number"]
        for _ in range(600):
            if (await call("proposal", number=number))["status"] == "approved":
                return
            await asyncio.sleep(0.5)
        sys.exit("the proposal was not approved")


asyncio.run(main())
