"""The public test kit: simulate whole clusters in virtual time, inject faults, and check engines and state machines.

The names below are imported on first use.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from bftkit.testing.byzantine.behaviours import BEHAVIOURS, Behaviour, Said, make_behaviour
    from bftkit.testing.campaign.campaign import CampaignError, CampaignResult, run_campaign
    from bftkit.testing.campaign.chart import write_chart
    from bftkit.testing.campaign.dask_executor import dask_executor
    from bftkit.testing.campaign.journal import Journal
    from bftkit.testing.campaign.mutation_sweep import (
        MutationCase,
        SweepResult,
        mutation_cases,
        run_mutation_case,
        sweep_mutations,
    )
    from bftkit.testing.campaign.shrink import RecordedCase, Shrunk, record_case, shrink_case
    from bftkit.testing.campaign.state import Figures, Finding
    from bftkit.testing.checks.engine_invariants import EngineInvariants, RemembersRecords
    from bftkit.testing.checks.safety import Checkers, Violation
    from bftkit.testing.conformance import check_engine, conformance_cases, examine_engine
    from bftkit.testing.determinism.check import ApplicationFinding, ApplicationVerdict, check_application
    from bftkit.testing.engines.group import EngineGroup, GroupSettings, Instance
    from bftkit.testing.engines.scenario import Scenario, ScenarioError, replay_scenario
    from bftkit.testing.engines.twins import TwinsPlan, TwinsResult, run_twins
    from bftkit.testing.engines.twins_scenarios import parse_scenario, scenario_text
    from bftkit.testing.faults.damage_map import FaultAtlas, Spare
    from bftkit.testing.faults.disk import SimulatedDisk
    from bftkit.testing.faults.disk_files import CrashMode
    from bftkit.testing.faults.plan import Fault
    from bftkit.testing.faults.profile import CALM, PROFILES, Profile, draw_profile
    from bftkit.testing.faults.random_choices import Choices
    from bftkit.testing.linearizability import (
        COUNTER,
        REGISTER,
        HistoryVerdict,
        Model,
        Operation,
        check_by_index,
        check_history,
        history_problem,
    )
    from bftkit.testing.sim.client import SimulatedClient
    from bftkit.testing.sim.network import Network
    from bftkit.testing.sim.node import SimulatedNode
    from bftkit.testing.sim.workload import Commands, Queries, Workload
    from bftkit.testing.sim.world import World
    from bftkit.testing.simulation import Outcome, finish, run_schedule, seeded_world, simulate
    from bftkit.testing.solo import solo_spec
    from bftkit.testing.strategies import Schedule, schedules

_HOMES = {
    "ApplicationFinding": "determinism.check",
    "ApplicationVerdict": "determinism.check",
    "BEHAVIOURS": "byzantine.behaviours",
    "Behaviour": "byzantine.behaviours",
    "CALM": "faults.profile",
    "COUNTER": "linearizability",
    "CampaignError": "campaign.campaign",
    "CampaignResult": "campaign.campaign",
    "RecordedCase": "campaign.shrink",
    "Checkers": "checks.safety",
    "Choices": "faults.random_choices",
    "Commands": "sim.workload",
    "CrashMode": "faults.disk_files",
    "EngineGroup": "engines.group",
    "EngineInvariants": "checks.engine_invariants",
    "Fault": "faults.plan",
    "FaultAtlas": "faults.damage_map",
    "Figures": "campaign.state",
    "Finding": "campaign.state",
    "GroupSettings": "engines.group",
    "Instance": "engines.group",
    "Journal": "campaign.journal",
    "Model": "linearizability",
    "MutationCase": "campaign.mutation_sweep",
    "Network": "sim.network",
    "Operation": "linearizability",
    "Outcome": "simulation",
    "PROFILES": "faults.profile",
    "Profile": "faults.profile",
    "Queries": "sim.workload",
    "REGISTER": "linearizability",
    "RemembersRecords": "checks.engine_invariants",
    "Said": "byzantine.behaviours",
    "Scenario": "engines.scenario",
    "ScenarioError": "engines.scenario",
    "Schedule": "strategies",
    "Shrunk": "campaign.shrink",
    "SimulatedClient": "sim.client",
    "SimulatedDisk": "faults.disk",
    "SimulatedNode": "sim.node",
    "Spare": "faults.damage_map",
    "SweepResult": "campaign.mutation_sweep",
    "TwinsPlan": "engines.twins",
    "TwinsResult": "engines.twins",
    "HistoryVerdict": "linearizability",
    "Violation": "checks.safety",
    "Workload": "sim.workload",
    "World": "sim.world",
    "check_application": "determinism.check",
    "check_by_index": "linearizability",
    "check_engine": "conformance",
    "check_history": "linearizability",
    "conformance_cases": "conformance",
    "dask_executor": "campaign.dask_executor",
    "draw_profile": "faults.profile",
    "examine_engine": "conformance",
    "finish": "simulation",
    "history_problem": "linearizability",
    "make_behaviour": "byzantine.behaviours",
    "mutation_cases": "campaign.mutation_sweep",
    "parse_scenario": "engines.twins_scenarios",
    "record_case": "campaign.shrink",
    "replay_scenario": "engines.scenario",
    "run_campaign": "campaign.campaign",
    "run_mutation_case": "campaign.mutation_sweep",
    "run_schedule": "simulation",
    "run_twins": "engines.twins",
    "scenario_text": "engines.twins_scenarios",
    "schedules": "strategies",
    "seeded_world": "simulation",
    "shrink_case": "campaign.shrink",
    "simulate": "simulation",
    "solo_spec": "solo",
    "sweep_mutations": "campaign.mutation_sweep",
    "write_chart": "campaign.chart",
}

__all__ = [
    "BEHAVIOURS",
    "CALM",
    "COUNTER",
    "PROFILES",
    "REGISTER",
    "ApplicationFinding",
    "ApplicationVerdict",
    "Behaviour",
    "CampaignError",
    "CampaignResult",
    "Checkers",
    "Choices",
    "Commands",
    "CrashMode",
    "EngineGroup",
    "EngineInvariants",
    "Fault",
    "FaultAtlas",
    "Figures",
    "Finding",
    "GroupSettings",
    "HistoryVerdict",
    "Instance",
    "Journal",
    "Model",
    "MutationCase",
    "Network",
    "Operation",
    "Outcome",
    "Profile",
    "Queries",
    "RecordedCase",
    "RemembersRecords",
    "Said",
    "Scenario",
    "ScenarioError",
    "Schedule",
    "Shrunk",
    "SimulatedClient",
    "SimulatedDisk",
    "SimulatedNode",
    "Spare",
    "SweepResult",
    "TwinsPlan",
    "TwinsResult",
    "Violation",
    "Workload",
    "World",
    "check_application",
    "check_by_index",
    "check_engine",
    "check_history",
    "conformance_cases",
    "dask_executor",
    "draw_profile",
    "examine_engine",
    "finish",
    "history_problem",
    "make_behaviour",
    "mutation_cases",
    "parse_scenario",
    "record_case",
    "replay_scenario",
    "run_campaign",
    "run_mutation_case",
    "run_schedule",
    "run_twins",
    "scenario_text",
    "schedules",
    "seeded_world",
    "shrink_case",
    "simulate",
    "solo_spec",
    "sweep_mutations",
    "write_chart",
]


def __getattr__(name: str) -> Any:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(f"{__name__}.{home}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
