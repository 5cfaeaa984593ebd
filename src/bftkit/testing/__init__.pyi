from .campaign.campaign import (
    CampaignResult as CampaignResult,
    run_campaign as run_campaign,
)
from .campaign.chart import write_chart as write_chart
from .campaign.shrink import RecordedCase as RecordedCase, record_case as record_case, shrink_case as shrink_case
from .campaign.tasks import CampaignError as CampaignError
from .conformance import check_engine as check_engine, conformance_cases as conformance_cases
from .determinism.check import ApplicationVerdict as ApplicationVerdict, check_application as check_application
from .engines.group import EngineGroup as EngineGroup
from .engines.invariants import EngineInvariants as EngineInvariants
from .engines.twins import run_twins as run_twins
from .faults.disk_files import CrashMode as CrashMode
from .faults.profile import Profile as Profile
from .linearizability import (
    REGISTER as REGISTER,
    Model as Model,
    Operation as Operation,
    check_history as check_history,
)
from .local import LocalChain as LocalChain
from .sandbox import Sandbox as Sandbox
from .simulator.journal import Journal as Journal
from .simulator.outcome import Outcome as Outcome
from .simulator.run import run_schedule as run_schedule
from .transport_check import check_transport as check_transport
from .violation import Violation as Violation
