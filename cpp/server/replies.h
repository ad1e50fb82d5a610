// This header declares the reply builders and request handlers that the requests*.cc files share.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>

#include "server/requests.h"
#include "wire/wire_shared_reads.h"

namespace kvstore {

inline Outcome answer(Reply reply) {
  Outcome outcome;
  outcome.reply = std::move(reply);
  return outcome;
}

template <class Message>
Outcome answer_with(const Message& message) {
  return answer(reply_with(message));
}

inline Outcome refused(const std::string& message) {
  return answer(refuse(wire::Why::kProtocol, message));
}

// Arrival holds what a handler needs to know about a request besides its body.
struct Arrival {
  Nanos now;
  uint64_t payload_bytes;
  uint16_t version;  // `version` is the connection's wire version.
};

// Runs `work` once on a worker thread. Its outcome may hold a reply or an `again` callback.
inline Outcome on_another_thread(std::function<Outcome()> work) {
  Outcome outcome;
  outcome.slow = true;
  outcome.again = [work = std::move(work), rest = Again()]() mutable -> std::optional<Reply> {
    if (rest != nullptr) return rest();
    Outcome worked = work();
    rest = std::move(worked.again);
    return std::move(worked.reply);
  };
  return outcome;
}

// ---- UCX (requests_ucx.cc) ----------------------------------------------------------------------
std::shared_ptr<Reader> make_reader(std::shared_ptr<Exposure> node);
// Returns true if the client reads the node's memory directly, by shared memory or RDMA. Such a
// client must be told where each block is stored.
bool reads_pool_directly(const RequestContext& context);
Outcome serve_reach(const RequestContext& context, const wire::Reach& message,
                    const Arrival& arrival);
Outcome serve_fetch(const RequestContext& context, const wire::Fetch& message);

// ---- copies between nodes (requests_copy.cc) ----------------------------------------------------
Outcome serve_pull(const RequestContext& context, wire::Pull message);
Outcome serve_drain(const RequestContext& context, const wire::Drain& message);

// ---- reads that the ranks of this host share (requests_share.cc) --------------------------------
Outcome serve_share(const RequestContext& context, wire::Share message, const Arrival& arrival);

// ---- put (requests_put.cc) ----------------------------------------------------------------------
// Validates a Write request, and returns either the memory that will receive its data or an error
// reply. If `payload_bytes` is given, it must equal the size of that memory.
Outcome begin_write(const RequestContext& context, const wire::Write& message,
                    std::optional<uint64_t> payload_bytes);
Outcome serve_reserve(const RequestContext& context, const wire::Reserve& message,
                      const Arrival& arrival);
Outcome serve_reserve_more(const RequestContext& context, const wire::ReserveMore& message,
                           const Arrival& arrival);
Outcome serve_write(const RequestContext& context, const wire::Write& message,
                    const Arrival& arrival);
Outcome serve_commit(const RequestContext& context, const wire::Commit& message);
Outcome serve_put(const RequestContext& context, wire::Put message, const Arrival& arrival);

}  // namespace kvstore
