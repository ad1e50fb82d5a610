#include "node/session.h"

#include <algorithm>

#include "values/crc32c.h"
#include "values/upsert_counter.h"

namespace kvstore {
namespace {

// Returns no checksums if memory has run out, so that the commit frees the block's slot.
Checksums checksums_of(const GrantBatch::Item& item) try {
  return item.written();
} catch (const std::bad_alloc&) {
  return {};
}

}  // namespace

Session::~Session() { end(); }

// ---- reserve → write → commit | abort ----------------------------------------------------------

std::shared_ptr<GrantBatch> Session::reserve(const PutRequest& request, Nanos now) {
  auto batch = std::make_shared<GrantBatch>();
  batch->id = request.attempt == Id{} ? Id{limits_.random(), limits_.random()} : request.attempt;
  if (!begin_attempt(batch->id)) return nullptr;
  bool tries_again = false;
  try {
    tries_again = take_slots(request, now, batch.get());
    finish_attempt(batch);
  } catch (const std::bad_alloc&) {
    const std::lock_guard lock(mutex_);
    reserving_.erase(batch->id.high);
    give_up(*batch);
    throw;
  }
  if (tries_again) reserve_more(*batch, true, now);
  return batch;
}

// Reserves the put's slots. Returns true if some are missing and a newer timestamp may free more.
bool Session::take_slots(const PutRequest& request, Nanos now, GrantBatch* batch) {
  batch->version = request.version;
  batch->part_bytes = part_bytes_;
  batch->replicas = std::max<uint8_t>(1, request.replicas);
  batch->deadline = now + limits_.grant;
  batch->chain = request.chain;
  batch->of_upsert = request.of_upsert;
  const uint64_t number = batch->put_at = blocks_.clock.next(now);
  // Mark the prompt's earlier blocks as recently used, so that LRU does not evict them before the
  // new blocks. For long prompts, see registered_prefixes.h.
  std::optional<RegisteredPrefix> registered;
  const size_t left_out = request.has_long_prefix() ? request.skip - 1 : 0;
  const KeySpan keys = request.keys.subspan(left_out), prefix = keys.first(request.skip - left_out);
  batch->skipped_depth = request.omitted + left_out;
  if (request.has_long_prefix()) {
    registered = resume_chain(request, now);
    batch->parent_held = blocks_.chains.add(*registered, blocks_.stripes.name(prefix[0], space_),
                                            batch->skipped_depth, false);
  } else {
    batch->parent_held = touch_prefix(prefix, batch->skipped_depth, number);
  }
  if (hands_over.load()) blocks_.planned.hand_over(keys, space_);
  const size_t count = request.keys.size() - request.skip;
  add_put_items(request, registered ? registered->batch : number, batch);
  if (stuck_bytes(now) <= limits_.stuck_bytes_max) {
    blocks_.reserve_free(request.keys.subspan(request.skip), request.lengths, space_, batch);
    grant_items(*batch, request.chain, false);
  }
  const bool lacks_room = batch->lacks_room(), is_stale = registered && registered->batch < number;
  if (lacks_room || blocks_.planned.on()) {
    const bool whole = registered && lacks_room;
    const KeySpan skipped = whole ? KeySpan(registered->keys) : prefix;
    // Leave room for the put's new keys, so that the commit can append them without allocating.
    batch->skipped.reserve(skipped.size() + count);
    batch->skipped.assign(skipped.begin(), skipped.end());
    if (whole) batch->skipped_depth = registered->depths.front();
  }
  if (registered) {
    for (size_t i = 0; i < count; ++i) {
      RegisteredPrefixes::append(*registered, batch->items[i].key,
                                 request.omitted + request.skip + i,
                                 batch->statuses[i] <= Status::kExists);
    }
    blocks_.chains.keep(space_, std::move(*registered), now);
  }
  return lacks_room && is_stale;
}

// Returns false if the put is a duplicate or was already aborted. An abort can overtake its put:
//   1. A client sends a reserve request, times out, and aborts on another connection.
//   2. The abort arrives, and close() records the attempt id in given_up_.
//   3. The reserve request arrives and is refused here, so no slots leak.
bool Session::begin_attempt(const Id& attempt) {
  const std::lock_guard lock(mutex_);
  return std::ranges::find(given_up_, attempt) == given_up_.end() &&
         !grants_.contains(attempt.high) && reserving_.insert(attempt.high).second;
}

// Adds an element to `batch->items` for each block of the put. Slots are reserved later.
void Session::add_put_items(const PutRequest& request, uint64_t used_at, GrantBatch* batch) const {
  const size_t count = request.keys.size() - request.skip;
  batch->items.resize(count);
  batch->statuses.assign(count, Status::kOutOfSpace);
  for (size_t i = 0; i < count; ++i) {
    const size_t depth = request.skip + i;
    GrantBatch::Item& item = batch->items[i];
    item.key = request.keys[depth];
    item.length = request.lengths[i];
    item.stamp = make_stamp(used_at, request.chain ? request.omitted + depth : 0);
    item.parts.resize((item.length + part_bytes_ - 1) / part_bytes_);
    if (!request.texts.empty()) item.text = request.texts[depth];
  }
}

// Records the put's reserved slots, or frees them if the put or the session has ended meanwhile.
void Session::finish_attempt(const std::shared_ptr<GrantBatch>& batch) {
  const std::lock_guard lock(mutex_);
  if (reserving_.erase(batch->id.high) == 0 || ended_) {
    give_up(*batch);
  } else {
    grants_.emplace(batch->id.high, batch);
  }
}

// Marks the blocks of a prefix as recently used. Returns whether the node holds the last one.
bool Session::touch_prefix(KeySpan prefix, size_t first_depth, uint64_t number) {
  bool held = true;
  blocks_.stripes.for_keys(prefix, space_, [&](size_t i, const BlockName& name) {
    const size_t depth = std::min(first_depth + i, kBatchBlocksMax - 1);
    held = blocks_.table.touch(name, make_stamp(number, depth), false);
    return true;
  });
  blocks_.chains.note_touches(space_, prefix.size());
  return held;
}

// Returns the keys of the prompt's earlier blocks, which the node remembers from previous puts. If
// the node does not know this prompt, starts a new list from the keys in the request.
RegisteredPrefix Session::resume_chain(const PutRequest& request, Nanos now) {
  const uint64_t id = request.after.value_or(request.prefix_id());
  if (auto known = blocks_.chains.resume(space_, id, hands_over.load(), now))
    return std::move(*known);
  RegisteredPrefix chain = blocks_.chains.begin(hands_over.load(), now);
  chain.has_lost = request.omitted > 0 && id != 0;
  const KeySpan prefix = request.keys.first(request.skip);
  blocks_.stripes.for_keys(prefix, space_, [&](size_t i, const BlockName& name) {
    blocks_.chains.add(chain, name, request.omitted + i, false);
    return true;
  });
  if (hands_over.load()) blocks_.planned.hand_over(prefix, space_);
  blocks_.chains.note_touches(space_, chain.num_held);
  return chain;
}

// Handles one of the messages that carry a long prompt's keys. If the node has lost the earlier
// keys, it replies `known = false`, and the client must resend them.
wire::Chained Session::register_prefix(const wire::Chain& message, Nanos now) {
  auto chain = blocks_.chains.resume(space_, message.after, hands_over.load(), now);
  wire::Chained answer{chain ? !chain->has_lost : message.after == 0};
  if (!chain) chain = blocks_.chains.begin(hands_over.load(), now);
  chain->has_lost = !answer.known;
  blocks_.stripes.for_keys(message.keys, space_, [&](size_t i, const BlockName& name) {
    if (message.used && message.replicas > 1) blocks_.table.want(name, message.replicas);
    answer.held.push_back(blocks_.chains.add(*chain, name, message.depths[i], message.used) ? 1
                                                                                            : 0);
    return true;
  });
  if (hands_over.load()) blocks_.planned.hand_over(message.keys, space_);
  blocks_.chains.note_touches(space_, static_cast<size_t>(std::ranges::count(answer.held, 1)));
  blocks_.chains.keep(space_, std::move(*chain), now);
  return answer;
}

// REQUIRES: mutex_ is held.
std::shared_ptr<GrantBatch> Session::find_grants(const Id& attempt) const {
  const auto at = grants_.find(attempt.high);
  const bool found = at != grants_.end() && at->second->id == attempt && !at->second->given_up;
  return found ? at->second : nullptr;
}

std::shared_ptr<GrantBatch> Session::grants(const Id& attempt) const {
  const std::lock_guard lock(mutex_);
  return find_grants(attempt);
}

std::shared_ptr<GrantBatch> Session::close(const Id& attempt, bool* written) {
  const std::lock_guard lock(mutex_);
  auto batch = find_grants(attempt);
  if (batch != nullptr) {
    batch->given_up = true;
    *written = batch->writing == 0;
    return batch;
  }
  // The put is unknown, but its reserve request may still be on the way. Remember the id, so that
  // the late request is refused.
  reserving_.erase(attempt.high);
  given_up_.push_back(attempt);
  if (given_up_.size() > kGivenUpMax) given_up_.pop_front();
  return nullptr;
}

void Session::abort_slots(const GrantBatch& batch) {
  for (size_t i = 0; i < batch.statuses.size(); ++i) {
    if (batch.statuses[i] == Status::kOk) blocks_.table.abort(batch.items[i].taken.slot);
  }
}

// Frees a put's slots and fails its blocks. REQUIRES: the batch is not in grants_.
void Session::give_up(GrantBatch& batch) {
  batch.given_up = true;
  abort_slots(batch);
  for (Status& status : batch.statuses) {
    if (status != Status::kExists) status = Status::kUnavailable;
  }
}

bool Session::reserve_more(GrantBatch& batch, bool chain, Nanos now, bool unwritten) {
  if (stuck_bytes(now) > limits_.stuck_bytes_max) return false;
  // Take the lock, because other threads can already see this put in grants_.
  const std::lock_guard lock(mutex_);
  if (batch.given_up || !grants_.contains(batch.id.high)) return false;
  // A put may evict only blocks that are older than the put itself. Give the put a new timestamp,
  // so that it can evict more blocks.
  const uint64_t number = batch.put_at = blocks_.clock.next(now);
  if (!batch.skipped.empty())
    batch.parent_held = touch_prefix(batch.skipped, batch.skipped_depth, number);
  for (size_t i = 0; i < batch.items.size(); ++i) {
    GrantBatch::Item& item = batch.items[i];
    item.stamp = number << kDepthBits | (item.stamp & ((Stamp{1} << kDepthBits) - 1));
    if (batch.statuses[i] == Status::kExists)
      blocks_.table.touch(blocks_.stripes.name(item.key, space_), item.stamp, false);
  }
  return grant_items(batch, chain, unwritten);
}

bool Session::grant_items(GrantBatch& batch, bool chain, bool unwritten) {
  // While pins wait for room, only puts that already have slots go on, so that those are released.
  // They must not wait for the SSD either, because its thread is busy with the pins.
  const bool pins_lack_room = blocks_.pins_lack_room.load(std::memory_order_relaxed);
  const bool is_held_back = pins_lack_room && batch.num_granted() == 0;
  unwritten |= pins_lack_room;
  bool any = false;
  for (size_t i = 0; i < batch.items.size(); ++i) {
    if (batch.statuses[i] != Status::kOutOfSpace) continue;
    GrantBatch::Item& item = batch.items[i];
    if (is_held_back && !blocks_.table.holds(item.key, space_)) break;
    const Stamp limit = item.stamp >> kDepthBits << kDepthBits;
    batch.statuses[i] = blocks_.reserve(item.key, space_, batch.version, item.length, item.stamp,
                                        {limit, unwritten}, &item.taken);
    if (batch.statuses[i] == Status::kExists && batch.replicas > 1)
      blocks_.table.want(blocks_.stripes.name(item.key, space_), batch.replicas);
    if (batch.statuses[i] != Status::kOutOfSpace) {
      any = true;
    } else if (chain) {
      break;
    }
  }
  return any;
}

std::optional<std::vector<Status>> Session::commit(const Id& id, size_t end, Status otherwise,
                                                   std::vector<wire::NamedPut>* named) {
  std::shared_ptr<GrantBatch> batch;
  std::vector<Status> results;
  {
    const std::lock_guard lock(mutex_);
    const auto at = grants_.find(id.high);
    if (at == grants_.end() || at->second->id != id) return std::nullopt;
    if (at->second->writing > 0) {
      at->second->given_up = true;
      return std::nullopt;
    }
    results = at->second->statuses;
    batch = std::move(at->second);
    grants_.erase(at);
  }
  for (size_t i = 0; i < batch->items.size(); ++i) {
    if (results[i] == Status::kExists && batch->version != space_.version.load()) {
      // This block already existed when the put began, but the namespace was cleared since then.
      results[i] = Status::kStale;
    }
    GrantBatch::Item& item = batch->items[i];
    if (results[i] == Status::kOutOfSpace) blocks_.note_refusal(item.key, space_);
    if (results[i] != Status::kOk) continue;
    Checksums parts = i < end ? checksums_of(item) : Checksums{};
    if (!parts.empty()) {
      const bool is_listed = named != nullptr && !item.text.empty();
      const uint32_t content_id = is_listed ? content_id_of(parts) : 0;
      Committing block{item.key,    &space_,      batch->version,   item.taken.slot,
                       item.length, item.stamp,   std::move(parts), std::move(item.text),
                       part_size_,  std::nullopt, batch->replicas};
      block.put_at = batch->put_at;
      block.of_upsert = batch->of_upsert;
      block.exemption = exemption_of(*batch);
      results[i] = blocks_.table.commit(std::move(block), Origin::kPut);
      if (is_listed && results[i] == Status::kOk) named->push_back({item.key, content_id});
    } else {
      blocks_.table.abort(item.taken.slot);
      // A block before `end` gets here only if its write was incomplete.
      results[i] = i < end ? Status::kCancelled : otherwise;
    }
  }
  if (blocks_.planned.on()) begin_grace(*batch, results);
  return results;
}

Exemption Session::exemption_of(const GrantBatch& batch) const {
  if (!batch.chain || by_lru.load()) return Exemption::kUnchained;
  return hands_over.load() ? Exemption::kHandover : Exemption::kNone;
}

void Session::begin_grace(GrantBatch& batch, std::span<const Status> results) {
  std::vector<BlockKey> keys = std::move(batch.skipped);
  const size_t num_prefix = keys.size();
  uint64_t bytes = 0;
  for (size_t i = 0; i < results.size(); ++i) {
    if (results[i] == Status::kOk) bytes += shape_bytes(shape_of(batch.items[i].length));
    if (results[i] == Status::kOk || results[i] == Status::kExists)
      keys.push_back(batch.items[i].key);
  }
  blocks_.planned.end_put(keys, num_prefix, space_, bytes);
}

bool Session::abort(const Id& id) {
  const std::lock_guard lock(mutex_);
  const auto at = grants_.find(id.high);
  if (at == grants_.end() || at->second->id != id) return false;
  GrantBatch& batch = *at->second;
  batch.given_up = true;
  if (batch.writing > 0) return false;
  abort_slots(batch);
  grants_.erase(at);
  return true;
}

std::shared_ptr<GrantBatch> Session::detach(const Id& id) {
  const std::lock_guard lock(mutex_);
  auto batch = find_grants(id);
  if (batch == nullptr || batch->writing > 0) return nullptr;
  batch->given_up = true;
  grants_.erase(id.high);
  return batch;
}

bool Session::begin_write(GrantBatch& batch) {
  const std::lock_guard lock(mutex_);
  if (batch.given_up || !grants_.contains(batch.id.high)) return false;
  ++batch.writing;
  return true;
}

bool Session::end_write(GrantBatch& batch) {
  {
    const std::lock_guard lock(mutex_);
    if (--batch.writing > 0 || !batch.given_up) return false;
  }
  abort(batch.id);
  return true;
}

// ---- lookup → read → release -------------------------------------------------------------------

void Session::keep(const std::shared_ptr<LeaseBatch>& batch, Nanos now) {
  batch->id = limits_.random();
  batch->deadline = now + limits_.lease;
  for (const auto& item : batch->items) batch->bytes += item ? item->length : 0;
  space_.read_bytes.fetch_add(batch->bytes, std::memory_order_relaxed);
  blocks_.chains.note_use(batch->bytes);
  const std::lock_guard lock(mutex_);
  leases_.emplace(batch->id, batch);
  num_asked_ += batch->weight();
  if (batch->needs_pages && limits_.num_needs != nullptr) limits_.num_needs->fetch_add(1);
  if (!ended_) return;
  batch->release_asked = true;
  if (batch->reading == 0) end_leases(*batch, true);
}

bool Session::may_have_missed_upserts(Nanos now) const {
  return now > limits_.listed_until.load() &&
         blocks_.namespaces.find(upsert_counter_of(space_.digest)) != nullptr;
}

std::shared_ptr<LeaseBatch> Session::lookup(std::span<const BlockKey> keys, size_t skip, bool run,
                                            Nanos now, bool begin_read, bool defers) {
  auto batch = std::make_shared<LeaseBatch>();
  // A lease cannot expire while `reading` is nonzero.
  batch->reading = begin_read ? 1 : 0;
  batch->needs_pages = run && maps_pool;
  const uint64_t number = blocks_.clock.next(now);
  touch_prefix(keys.first(skip), 0, number);
  if (!run) batch->items.reserve(keys.size() - skip);
  const bool unsure = may_have_missed_upserts(now);
  size_t hits = 0;
  blocks_.stripes.for_keys(keys.subspan(skip), space_, [&](size_t i, const BlockName& name) {
    const Stamp stamp = make_stamp(number, skip + i);
    batch->items.push_back(unsure ? std::nullopt : blocks_.table.lease(name, stamp));
    if (batch->items.back()) {
      ++hits;
    } else if (run) {
      batch->items.pop_back();
      return false;
    } else if (defers && !unsure && blocks_.table.tier_of(name) != TierKind::kNone) {
      // The block has not been loaded from the SSD yet. This is not a miss, so tell the client to
      // ask again.
      batch->deferred.push_back(static_cast<uint32_t>(i));
    }
    return true;
  });
  // Do not count prefix lookups here. They are counted by match() on a standalone node, and by
  // server/requests.cc in a cluster.
  if (!run) {
    blocks_.table.counters().requested.fetch_add(keys.size() - skip - batch->deferred.size(),
                                                 std::memory_order_relaxed);
    blocks_.table.counters().hits.fetch_add(hits, std::memory_order_relaxed);
  }
  keep(batch, now);
  if (hands_over.load()) blocks_.planned.hand_over(keys.first(skip + batch->items.size()), space_);
  return batch;
}

std::shared_ptr<LeaseBatch> Session::leases(uint64_t id) const {
  const std::lock_guard lock(mutex_);
  const auto at = leases_.find(id);
  return at == leases_.end() || at->second->release_asked ? nullptr : at->second;
}

bool Session::begin_read(LeaseBatch& batch) {
  const std::lock_guard lock(mutex_);
  if (batch.ended || batch.release_asked) return false;
  ++batch.reading;
  return true;
}

bool Session::end_read(LeaseBatch& batch) {
  const std::lock_guard lock(mutex_);
  if (--batch.reading > 0 || !batch.release_asked) return false;
  end_leases(batch, false);
  return true;
}

Released Session::release(LeaseBatch& batch) {
  const std::lock_guard lock(mutex_);
  if (batch.ended) return batch.revoked ? Released::kRevoked : Released::kHeld;
  batch.release_asked = true;
  if (batch.reading == 0) end_leases(batch, false);
  return Released::kHeld;
}

// Releases the batch's leases. REQUIRES: mutex_ is held, and no read is in progress.
void Session::end_leases(LeaseBatch& batch, bool revoked) {
  batch.ended = true;
  batch.revoked = revoked;
  if (batch.kind == LeaseKind::kView) limits_.view_bytes.fetch_sub(batch.bytes);
  if (batch.needs_pages && limits_.num_needs != nullptr) limits_.num_needs->fetch_sub(1);
  // A zero-copy view holds a reference that keeps the pool's memory allocated. If the view was
  // revoked, keep that reference, because the client may still be reading.
  if (batch.kind == LeaseKind::kView && !revoked && limits_.num_needs != nullptr)
    limits_.num_needs->fetch_sub(1);
  for (const auto& item : batch.items) {
    if (item) blocks_.table.release(item->entry);
  }
  num_asked_ -= batch.weight();
  leases_.erase(batch.id);
}

bool Session::make_view(LeaseBatch& batch, bool guess) {
  const std::lock_guard lock(mutex_);
  if (batch.ended) return false;
  if (batch.kind == LeaseKind::kView) return true;
  const uint64_t before = limits_.view_bytes.fetch_add(batch.bytes);
  // Zero-copy views have a memory limit. A speculative request may use only half of that limit.
  if (before + batch.bytes > limits_.view_bytes_max / (guess ? 2 : 1)) {
    limits_.view_bytes.fetch_sub(batch.bytes);
    return false;
  }
  if (limits_.num_needs != nullptr) limits_.num_needs->fetch_add(1);
  batch.kind = LeaseKind::kView;
  batch.deadline = kNever;
  return true;
}

Id Session::ticket(LeaseBatch& batch, const Id& name) {
  const std::lock_guard lock(mutex_);
  if (batch.ticket == Id{}) batch.ticket = name;
  // Use an odd id. Even ids are reserved for leases on several nodes (cluster_client/cluster_reader.cc).
  if (batch.ticket == Id{}) batch.ticket = {limits_.random(), limits_.random() | 1};
  return batch.ticket;
}

std::shared_ptr<LeaseBatch> Session::find_ticket(const Id& ticket) {
  // Zero means "no ticket". Searching for it would match leases that were never shared with another
  // process.
  if (ticket == Id{}) return nullptr;
  const std::lock_guard lock(mutex_);
  for (const auto& [id, batch] : leases_) {
    if (batch->ticket == ticket) return batch;
  }
  return nullptr;
}

std::shared_ptr<LeaseBatch> Session::adopt(Session& issuer, LeaseBatch& source, Nanos now) {
  // Stop `issuer` from releasing its blocks until we have leased them ourselves.
  if (!issuer.begin_read(source)) return nullptr;
  auto batch = std::make_shared<LeaseBatch>();
  batch->items = source.items;
  batch->needs_pages = maps_pool;
  for (const auto& item : batch->items) {
    if (item) blocks_.table.lease_again(item->entry);
  }
  issuer.end_read(source);
  keep(batch, now);
  return batch;
}

// ---- pins --------------------------------------------------------------------------------------

bool Session::pin(const BlockKey& key, bool keep) {
  if (keep) return blocks_.table.keep(key, space_, true);
  const std::lock_guard lock(mutex_);
  uint64_t generation = 0;
  if (ended_ || !blocks_.table.pin(key, space_, &generation)) return false;
  sweep_pins();
  Pins& pins = pins_[key];
  if (pins.generation != generation) pins = {generation, 0};
  ++pins.count;
  return true;
}

bool Session::pin_until(const BlockKey& key, Nanos deadline) {
  const std::lock_guard lock(mutex_);
  if (!blocks_.timed_pins.pin(pin_owner_, key, space_, deadline)) return false;
  sweep_pins();
  timed_keys_.insert(key);
  return true;
}

// Forgets pins whose blocks no longer exist. The scan runs only when the session has many pins.
// REQUIRES: mutex_ is held.
void Session::sweep_pins() {
  if (pins_.size() + timed_keys_.size() < pin_sweep_threshold_) return;
  const auto is_gone = [&](const BlockKey& key) { return !blocks_.table.holds(key, space_); };
  std::erase_if(pins_, [&](const auto& pinned) { return is_gone(pinned.first); });
  std::erase_if(timed_keys_, is_gone);
  pin_sweep_threshold_ = std::max(kPinSweepThresholdMin, 2 * (pins_.size() + timed_keys_.size()));
}

void Session::forget_pins(const BlockKey& key) {
  blocks_.timed_pins.unpin(pin_owner_, key);
  const std::lock_guard lock(mutex_);
  pins_.erase(key);
  timed_keys_.erase(key);
}

void Session::run_once(uint64_t number, uint64_t first_open, const std::function<void()>& work) {
  // The lock also covers `work`, so that a repeated request is confirmed only after the first is done.
  const std::lock_guard lock(once_mutex_);
  first_open_ = std::max(first_open_, first_open);
  numbers_run_.erase(numbers_run_.begin(), numbers_run_.lower_bound(first_open_));
  if (number >= first_open_ && numbers_run_.insert(number).second) work();
}

// An outdated unpin must not release another client's pin. For example:
//   1. Session A pins a block, and session B removes the block.
//   2. B stores the same key again, and pins it with `keep=True`.
//   3. A unpins the key. This only discards A's outdated pin, and B's pin stays.
bool Session::unpin(const BlockKey& key, bool or_kept, bool* was_kept) {
  {
    const std::lock_guard lock(mutex_);
    const auto at = pins_.find(key);
    if (at != pins_.end()) {
      const bool unpinned = blocks_.table.unpin(key, space_, at->second.generation);
      if (--at->second.count == 0) pins_.erase(at);
      return unpinned;
    }
    if (timed_keys_.erase(key) > 0 || !or_kept) return blocks_.timed_pins.unpin(pin_owner_, key);
  }
  const bool ended = blocks_.table.keep(key, space_, false);
  if (was_kept != nullptr) *was_kept = ended;
  return ended;
}

// ---- expiry and shutdown ------------------------------------------------------------------------

size_t Session::revoke_overdue(Nanos now) {
  const std::lock_guard lock(mutex_);
  std::vector<std::shared_ptr<LeaseBatch>> overdue;
  for (const auto& [id, batch] : leases_) {
    if (batch->kind == LeaseKind::kCopying && batch->deadline < now && batch->reading == 0)
      overdue.push_back(batch);
  }
  size_t blocks = 0;
  for (const auto& batch : overdue) {
    blocks += batch->items.size();
    end_leases(*batch, true);
  }
  return blocks;
}

uint64_t Session::stuck_bytes(Nanos now) const {
  const std::lock_guard lock(mutex_);
  uint64_t bytes = 0;
  for (const auto& [id, batch] : grants_) {
    if (batch->deadline >= now) continue;
    for (size_t i = 0; i < batch->items.size(); ++i) {
      if (batch->statuses[i] == Status::kOk) bytes += batch->items[i].length;
    }
  }
  return bytes;
}

// Revokes the session's leases, but lets running reads finish first. Zero-copy views are revoked
// only if `views` is true.
// REQUIRES: mutex_ is held.
void Session::revoke_leases(bool views) {
  std::vector<std::shared_ptr<LeaseBatch>> ending;
  for (const auto& [id, batch] : leases_) {
    if (views || batch->kind == LeaseKind::kCopying) ending.push_back(batch);
  }
  for (const auto& batch : ending) {
    batch->release_asked = true;
    if (batch->reading == 0) end_leases(*batch, true);
  }
}

void Session::end_copying() {
  if (outlives_node()) return;
  const std::lock_guard lock(mutex_);
  revoke_leases(false);
}

void Session::end_all() {
  if (outlives_node()) return;
  {
    const std::lock_guard lock(mutex_);
    ended_ = true;
  }
  end();
  const std::lock_guard lock(mutex_);
  revoke_leases(true);
}

bool Session::end_all_if_idle() {
  {
    const std::lock_guard lock(mutex_);
    const bool views = std::ranges::any_of(
        leases_, [](const auto& lease) { return lease.second->kind == LeaseKind::kView; });
    if (views || !grants_.empty() || !pins_.empty()) return false;
    ended_ = true;
  }
  end_all();
  return true;
}

void Session::end() {
  if (outlives_node()) return;
  std::vector<Id> attempts;
  {
    const std::lock_guard lock(mutex_);
    for (const auto& [high, batch] : grants_) attempts.push_back(batch->id);
    revoke_leases(false);
    for (const auto& [key, pins] : pins_) {
      for (uint32_t i = 0; i < pins.count; ++i) blocks_.table.unpin(key, space_, pins.generation);
    }
    pins_.clear();
  }
  for (const Id& attempt : attempts) abort(attempt);
}

std::vector<std::pair<SlotId, uint64_t>> Session::slots() const {
  const std::lock_guard lock(mutex_);
  std::vector<std::pair<SlotId, uint64_t>> all;
  for (const auto& [high, batch] : grants_) {
    for (size_t i = 0; i < batch->items.size(); ++i) {
      if (batch->statuses[i] == Status::kOk)
        all.emplace_back(batch->items[i].taken.slot, batch->items[i].length);
    }
  }
  for (const auto& [id, batch] : leases_) {
    for (const auto& item : batch->items) {
      if (item) all.emplace_back(item->slot, item->length);
    }
  }
  return all;
}

uint64_t Session::num_granted() const {
  const std::lock_guard lock(mutex_);
  uint64_t count = 0;
  for (const auto& [high, batch] : grants_) {
    count += batch->num_granted();
  }
  return count;
}

Nanos Session::first_lapse() const {
  const std::lock_guard lock(mutex_);
  Nanos first = kNever;
  for (const auto& [id, batch] : leases_) {
    if (batch->kind == LeaseKind::kCopying) first = std::min(first, batch->deadline);
  }
  return first;
}

uint64_t Session::num_asked() const {
  const std::lock_guard lock(mutex_);
  return num_asked_;
}

uint64_t Session::num_leased() const {
  const std::lock_guard lock(mutex_);
  uint64_t count = 0;
  for (const auto& [id, batch] : leases_) {
    count += static_cast<uint64_t>(
        std::ranges::count_if(batch->items, [](const auto& item) { return item.has_value(); }));
  }
  return count;
}

}  // namespace kvstore
