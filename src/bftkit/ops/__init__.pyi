from .backups import restore_backup as restore_backup, save_backup as save_backup
from .deploy.writing import write_deployment as write_deployment
from .founding import create_testnet as create_testnet
from .home import Home as Home, homes_at as homes_at
from .kind import Kind as Kind
from .local_network import LocalNetwork as LocalNetwork
from .monitoring.alerts import alert_rules as alert_rules
from .monitoring.dashboard import dashboard as dashboard
from .monitoring.files import write_monitoring as write_monitoring
from .operation import operate as operate
from .status import fetch_events as fetch_events, fetch_status as fetch_status
