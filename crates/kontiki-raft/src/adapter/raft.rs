//! The handle through which a replica calls openraft.

use crate::adapter::state_machine::StateMachine;
use crate::base::type_config::TypeConfig;

/// The handle of one replica's openraft core. Cheap to clone.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;
