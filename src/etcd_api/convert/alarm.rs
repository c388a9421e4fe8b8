//! Converts alarms between protobuf and the types of the machine.

use tonic::Status;

use holdfast_base::types::MemberId;
use holdfast_grpc::status;
use holdfast_messages::pb::etcdserverpb as pb;
use holdfast_messages::pb::etcdserverpb::alarm_request::AlarmAction as WireAction;
use holdfast_state_machine::{Alarm, AlarmAction, AlarmKind};

/// The action of an Alarm call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlarmOperation {
    /// Lists the alarms with this name, or all. As in etcd, the member id in the request is ignored.
    List(Option<&'static str>),
    Change(AlarmAction),
    /// A request to raise or clear the alarm type NONE, which has no effect.
    Nothing,
}

/// # Errors
///
/// Actions and alarms that etcd does not define. etcd crashes in these cases.
pub fn alarm(request: &pb::AlarmRequest) -> Result<AlarmOperation, Status> {
    let kind = match pb::AlarmType::try_from(request.alarm) {
        Ok(pb::AlarmType::None) => None,
        Ok(pb::AlarmType::Nospace) => Some(AlarmKind::NoSpace),
        Ok(pb::AlarmType::Corrupt) => Some(AlarmKind::Corrupt),
        Err(_) => return Err(status::unknown_alarm(request.alarm)),
    };
    let alarm = kind.map(|kind| Alarm { member: MemberId(request.member_id), kind });
    let change = |action: fn(Alarm) -> AlarmAction| {
        alarm.map_or(AlarmOperation::Nothing, |alarm| AlarmOperation::Change(action(alarm)))
    };
    match WireAction::try_from(request.action) {
        Ok(WireAction::Get) => Ok(AlarmOperation::List(kind.map(AlarmKind::name))),
        Ok(WireAction::Activate) => Ok(change(AlarmAction::Raise)),
        Ok(WireAction::Deactivate) => Ok(change(AlarmAction::Clear)),
        Err(_) => Err(status::unknown_alarm_action(request.action)),
    }
}

pub fn alarm_response(
    alarms: impl IntoIterator<Item = Alarm>,
    header: pb::ResponseHeader,
) -> pb::AlarmResponse {
    let alarms = alarms.into_iter().map(|alarm| pb::AlarmMember {
        member_id: alarm.member.0,
        alarm: match alarm.kind {
            AlarmKind::NoSpace => pb::AlarmType::Nospace,
            AlarmKind::Corrupt | AlarmKind::Diverged => pb::AlarmType::Corrupt,
        }
        .into(),
    });
    pb::AlarmResponse { header: Some(header), alarms: alarms.collect() }
}
