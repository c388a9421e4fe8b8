"""One guarded write under a lock: see docs/guide/grpc.md. Usage: short.py ENDPOINT...

The hold is too short to need a renewal. After an error, the program tries the next member. The
write may have succeeded before that error, so it must be safe to repeat.
"""

import sys

import grpc
from etcd import kv_pb2, kv_pb2_grpc, lease_pb2, lease_pb2_grpc, v3lockpb_pb2, v3lockpb_pb2_grpc


def write(channel: grpc.Channel, put: kv_pb2.PutRequest) -> bool:
    leases = lease_pb2_grpc.LeaseStub(channel)
    lease = leases.LeaseGrant(lease_pb2.LeaseGrantRequest(TTL=5), timeout=2).ID
    try:
        request = v3lockpb_pb2.LockRequest(name=b"report", lease=lease)
        held, call = v3lockpb_pb2_grpc.LockStub(channel).Lock.with_call(request, timeout=4)
        token = int(dict(call.initial_metadata())["holdfast-fence"])
        guard = kv_pb2.Compare(key=held.key, target="CREATE", result="EQUAL", create_revision=token)
        txn = kv_pb2.TxnRequest(compare=[guard], success=[kv_pb2.RequestOp(request_put=put)])
        return kv_pb2_grpc.KVStub(channel).Txn(txn, timeout=2).succeeded
    finally:  # This releases the lock, or leaves the queue.
        leases.LeaseRevoke(lease_pb2.LeaseRevokeRequest(ID=lease), timeout=2)


for endpoint in sys.argv[1:] * 3:
    try:
        with grpc.insecure_channel(endpoint) as channel:
            if write(channel, kv_pb2.PutRequest(key=b"paid", value=b"yes")):
                print("written under the lock")
                break
    except grpc.RpcError as error:
        print(endpoint, error.details(), file=sys.stderr)
else:
    sys.exit("the write has not succeeded")
