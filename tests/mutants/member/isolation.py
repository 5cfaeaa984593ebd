"""The protections against a hostile organization, broken on purpose (decisions 0120 and 0136)."""

import anyio

from bftkit import Cluster
from bftkit.client.admin_messages import GetBlocks
from bftkit.testing.sim.workload import Sum
from tests.client import test_admin_queries
from tests.core import test_fair_share
from tests.host.network import test_quotas
from tests.mutants.runner import GroupTest, Mutant, fails, rewriting
from tests.node.frontend import test_client_frames
from tests.node.monitoring import test_client_costs
from tests.trust import test_hostile_organization as hostile, test_many_names as names


def _on_a_node(test):
    async def run() -> None:
        async with Cluster.in_memory(1, Sum, engine="solo") as cluster:
            await test(cluster.nodes[0].runtime)

    anyio.run(run)


MUTANTS = (
    Mutant(
        "isolation: one operator changes the group",
        "A change needs the threshold of the operators.",
        "bftkit.protocol.reconfig.change:authorization_problem",
        rewriting("operators.threshold", "1"),
        (GroupTest(hostile.test_it_cannot_change_the_group),),
    ),
    Mutant(
        "isolation: any authority signs for any other",
        "A grant is valid only under a key of the authority that it names.",
        "bftkit.core.authority:Grant.has_issuer_in",
        rewriting("each.name == self.authority and ", ""),
        (GroupTest(hostile.test_it_cannot_act_in_the_name_of_another),),
    ),
    Mutant(
        "isolation: a member's batch is trusted",
        "Each member verifies the requests that another member has ordered.",
        "bftkit.app.execution.executor:Executor._execute",
        rewriting("is_verified=is_verified", "is_verified=True"),
        (GroupTest(hostile.test_it_cannot_act_in_the_name_of_another),),
    ),
    Mutant(
        "isolation: the first reply is accepted",
        "A client accepts only a result that a correct member has sent.",
        "bftkit.client.reply_quorum:has_reply_quorum",
        rewriting("quorum.weak == 1", "True"),
        (GroupTest(hostile.test_it_cannot_make_a_client_accept_a_false_answer),),
    ),
    Mutant(
        "isolation: connections are shared by name",
        "A full port takes a connection from the busiest authority.",
        "bftkit.core.fair_share:Usage.displaced_by",
        rewriting("> self.by_authority[own] + 1", "< 0"),
        (GroupTest(hostile.test_it_cannot_lock_out_the_clients_or_operators_of_others),),
    ),
    Mutant(
        "isolation: any operator compacts or forces snapshots",
        "An organization cannot erase the log of another.",
        "bftkit.node.backup.server:BackupServer._authority_problem",
        rewriting("settings.name not in", "False and settings.name not in"),
        (GroupTest(hostile.test_its_operator_cannot_harm_the_nodes_of_others),),
    ),
    Mutant(
        "isolation: every operator is the node's own",
        "Another organization gets no dry runs, and cannot pause a member.",
        "bftkit.node.frontend.client_listener:ClientConnection.__init__",
        rewriting("and is_foreign", "and False"),
        (GroupTest(hostile.test_its_operator_cannot_harm_the_nodes_of_others),),
    ),
    Mutant(
        "isolation: one authority fills a queue",
        "An authority at its limit leaves room for the others.",
        "bftkit.core.fair_share:Usage.left",
        rewriting("// 2", "// 1"),
        fails(names.test_room_for_reads),
    ),
    Mutant(
        "isolation: turns are shared by name",
        "More names do not give an authority more turns.",
        "bftkit.core.fair_share:FairQueue.append",
        rewriting("authority_of(item.holder)", "item.holder"),
        fails(names.test_signature_verification),
    ),
    Mutant(
        "isolation: batches are shared by name",
        "More names do not give an authority more room in batches.",
        "bftkit.replication.replica.batching.client_queue:RequestQueue.append",
        rewriting("authority_of(request.client)", "request.client"),
        fails(names.test_room_and_turns_in_the_mempool),
    ),
    Mutant(
        "isolation: one authority holds all handshake slots",
        "The authority with the most pending handshakes gives way.",
        "bftkit.host.network.listener:UnauthenticatedConnections._make_room",
        rewriting("most > slots[authority] + 1", "False"),
        fails(names.test_handshakes_from_known_addresses, True),
    ),
    Mutant(
        "isolation: a client keeps unconfirmed answers",
        "A Byzantine member cannot fill a client's memory with answers.",
        "bftkit.client.admin_queries:_PendingQuery.shortened",
        rewriting(">= weak", ">= 1"),
        fails(test_admin_queries.test_a_long_answer_is_kept_only_once_a_correct_replica_has_sent_it),
    ),
    Mutant(
        "isolation: input takes unlimited time",
        "More connections give an authority no more of the event loop.",
        "bftkit.host.network.connection:FramedConnection._decode_some",
        rewriting("thread_time() - began_cpu", "0"),
        fails(test_quotas.test_more_connections_get_no_more_time),
    ),
    Mutant(
        "isolation: input takes unlimited memory",
        "The frame buffers of one authority are limited together.",
        "bftkit.host.network.quotas:InputQuota.hold",
        rewriting("amount <= 0", "True"),
        fails(test_quotas.test_unprocessed_frames_are_limited_for_each_authority, False),
    ),
    Mutant(
        "isolation: successful handshakes are free",
        "The handshakes of another organization are rate-limited.",
        "bftkit.host.network.listener:Listener._authenticate",
        rewriting("charge(HANDSHAKE_S)", "charge(0)"),
        fails(test_quotas.test_successful_handshakes_of_other_organizations_are_rate_limited),
    ),
    Mutant(
        "isolation: known addresses lock out new ones",
        "Another organization holds only a part of the handshake slots.",
        "bftkit.host.network.listener:UnauthenticatedConnections.admit",
        rewriting("if is_foreign else", "if False else"),
        fails(test_quotas.test_another_organization_leaves_handshake_slots_for_new_addresses),
    ),
    Mutant(
        "isolation: admin requests ignore the quota",
        "A party pays for the time of its admin requests.",
        "bftkit.host.network.quotas:InputQuota.perform",
        rewriting("await anyio.sleep(delay_s)", "pass"),
        fails(test_quotas.test_a_party_without_time_gets_no_admin_request_served),
    ),
    Mutant(
        "isolation: signatures are verified for free",
        "A party pays for the validation of its requests.",
        "bftkit.replication.member.requests:ClientRequests._take_turns",
        rewriting("client.meter is None", "True"),
        fails(_on_a_node, test_client_frames.test_a_client_pays_for_the_validation_of_its_requests),
    ),
    Mutant(
        "isolation: own clients have no quota",
        "A client of the node's own organization cannot take the event loop.",
        "bftkit.node.frontend.client_listener:OWN_SHARE",
        lambda original: 1e12,
        fails(test_quotas.test_a_client_of_the_own_organization_cannot_take_the_event_loop_either),
    ),
    Mutant(
        "isolation: every client name stays in the metrics",
        "An authority cannot fill a node's memory with names.",
        "bftkit.node.monitoring.client_costs:ClientCosts.end_period",
        rewriting("items())[-NAMED_CLIENTS:])", "items()))"),
        fails(test_client_costs.test_many_names_take_bounded_space),
    ),
    Mutant(
        "isolation: reads lose their turn",
        "A read that did not fit into a call runs first in the next one.",
        "bftkit.core.fair_share:FairQueue.put_back",
        rewriting("self._queues.move_to_end(authority, last=False)", "pass"),
        fails(test_fair_share.test_items_that_are_put_back_are_served_next),
    ),
    Mutant(
        "isolation: a client keeps huge block lists",
        "A response cannot be larger than its operation allows.",
        "bftkit.client.admin_queries:AdminQueries.on_answer",
        rewriting("> query.max_body_bytes", "< 0"),
        fails(test_admin_queries.test_a_huge_response_is_not_kept_while_other_replicas_are_awaited, GetBlocks(0)),
    ),
)
