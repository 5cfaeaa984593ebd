"""The public test kit: simulate whole clusters in virtual time, inject faults, and check engines and state machines.

The names below are imported on first use.
"""

from typing import TYPE_CHECKING

from bftkit.lazy_exports import lazy_exports

if TYPE_CHECKING:
    from bftkit.testing.byzantine.attacks import ATTACKS
    from bftkit.testing.byzantine.behaviours import BEHAVIOURS, Behaviour, Said, make_behaviour
    from bftkit.testing.campaign.campaign import CampaignError, CampaignProgress, CampaignResult, run_campaign
    from bftkit.testing.campaign.chart import write_chart
    from bftkit.testing.campaign.dask_executor import DaskExecutor, dask_executor
    from bftkit.testing.campaign.journal import Journal, JournalEntry
    from bftkit.testing.campaign.mutation_sweep import (
        MutationCase,
        SweepResult,
        mutation_cases,
        run_mutation_case,
        sweep_mutations,
    )
    from bftkit.testing.campaign.shrink import RecordedCase, Shrunk, record_case, shrink_case
    from bftkit.testing.campaign.state import Figures, Finding, Plan
    from bftkit.testing.checks.engine_invariants import EngineInvariants, RemembersRecords
    from bftkit.testing.checks.safety import Checkers, Violation
    from bftkit.testing.conformance import check_engine, conformance_cases, examine_engine
    from bftkit.testing.conformance.case import Case, Failure
    from bftkit.testing.conformance.report import ConformanceReport, PropertyResult
    from bftkit.testing.determinism.check import ApplicationFinding, ApplicationVerdict, check_application
    from bftkit.testing.engines.group import EngineGroup, GroupSettings, Instance
    from bftkit.testing.engines.scenario import Scenario, ScenarioError, replay_scenario
    from bftkit.testing.engines.twins import TwinsPlan, TwinsResult, TwinsViolation, run_twins
    from bftkit.testing.engines.twins_run import TwinsTiming
    from bftkit.testing.engines.twins_scenarios import ScenarioSpace, TwinsScenario, View, parse_scenario, scenario_text
    from bftkit.testing.faults.damage_map import FaultAtlas, Spare
    from bftkit.testing.faults.disk import SimulatedDisk
    from bftkit.testing.faults.disk_files import CrashMode
    from bftkit.testing.faults.plan import Fault
    from bftkit.testing.faults.profile import CALM, PROFILES, Profile, draw_profile
    from bftkit.testing.faults.random_choices import Choices, Stream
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
    from bftkit.testing.sandbox import Sandbox
    from bftkit.testing.sim.client import SimulatedClient
    from bftkit.testing.sim.clock import EventHeap
    from bftkit.testing.sim.network import Network
    from bftkit.testing.sim.node import SimulatedNode
    from bftkit.testing.sim.watchers import Watchers
    from bftkit.testing.sim.workload import Commands, Queries, Workload
    from bftkit.testing.sim.world import World
    from bftkit.testing.simulation import Outcome, finish, run_schedule, seeded_world, simulate
    from bftkit.testing.solo import solo_spec
    from bftkit.testing.strategies import Schedule, schedules
else:
    __getattr__, __dir__ = lazy_exports()

__all__ = [
    "ATTACKS",
    "BEHAVIOURS",
    "CALM",
    "COUNTER",
    "PROFILES",
    "REGISTER",
    "ApplicationFinding",
    "ApplicationVerdict",
    "Behaviour",
    "CampaignError",
    "CampaignProgress",
    "CampaignResult",
    "Case",
    "Checkers",
    "Choices",
    "Commands",
    "ConformanceReport",
    "CrashMode",
    "DaskExecutor",
    "EngineGroup",
    "EngineInvariants",
    "EventHeap",
    "Failure",
    "Fault",
    "FaultAtlas",
    "Figures",
    "Finding",
    "GroupSettings",
    "HistoryVerdict",
    "Instance",
    "Journal",
    "JournalEntry",
    "Model",
    "MutationCase",
    "Network",
    "Operation",
    "Outcome",
    "Plan",
    "Profile",
    "PropertyResult",
    "Queries",
    "RecordedCase",
    "RemembersRecords",
    "Said",
    "Sandbox",
    "Scenario",
    "ScenarioError",
    "ScenarioSpace",
    "Schedule",
    "Shrunk",
    "SimulatedClient",
    "SimulatedDisk",
    "SimulatedNode",
    "Spare",
    "Stream",
    "SweepResult",
    "TwinsPlan",
    "TwinsResult",
    "TwinsScenario",
    "TwinsTiming",
    "TwinsViolation",
    "View",
    "Violation",
    "Watchers",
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
