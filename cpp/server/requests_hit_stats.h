// HitStatsRequests answers one session's requests for hit statistics and trace recording
// (wire/wire_hit_stats.h), at a node or a master. All methods are thread-safe.
#pragma once

#include "hit_stats/hit_stats.h"
#include "server/replies.h"

namespace kvstore {

class HitStatsRequests {
 public:
  using Read = std::function<wire::HitStatsReply()>;
  // If `tenant` is set, the replies show only that tenant's statistics. Traces need no such filter,
  // because tenants cannot request them.
  HitStatsRequests(Recorder& recorder, std::string tenant, Read read)
      : recorder_(recorder), tenant_(std::move(tenant)), read_(std::move(read)) {}
  static bool takes(wire::Type type) {
    return type == wire::Type::kHitStats || type == wire::Type::kRecord;
  }
  Outcome serve(const wire::FrameHeader& header, Nanos now) {
    if (header.body_bytes > 0 || header.payload_bytes > 0) return refused("malformed message body");
    return header.type == wire::Type::kHitStats ? hit_stats() : record(now);
  }

 private:
  Outcome hit_stats() const {
    wire::HitStatsReply answer = read_();
    if (tenant_.empty()) return answer_with(answer);
    std::erase_if(answer.spaces, [&](const auto& space) { return space.label.tenant != tenant_; });
    answer.curve = {};
    // kNodeAway and kOlderNode are not tracked per namespace, so they could reveal another tenant's
    // keys. Report such misses as "not stored" instead.
    for (wire::SpaceHitStats& space : answer.spaces) {
      for (const Cause cause : {Cause::kNodeAway, Cause::kOlderNode})
        space.missed[0] += std::exchange(space.missed[static_cast<size_t>(cause)], 0);
    }
    return answer_with(answer);
  }
  Outcome record(Nanos now) {
    const std::lock_guard lock(mutex_);
    if (recording_ == nullptr) recording_ = recorder_.begin();
    if (recording_ == nullptr) return refused("four traces are being recorded already");
    return answer_with(recorder_.take(*recording_, now));
  }

  Recorder& recorder_;
  const std::string tenant_;
  const Read read_;
  std::mutex mutex_;
  std::shared_ptr<Recorder::Recording> recording_;  // mutex_ guards this field.
};

}  // namespace kvstore
