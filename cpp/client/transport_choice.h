// TransportChoice owns a store's transport. A store that connects before its server is up cannot
// know whether a node or a master will answer. It therefore has a client for each, and the first
// handshake makes the final choice.
// Threads: all methods are thread-safe.
#pragma once

#include "transfer/transport.h"

namespace kvstore {

class TransportChoice {
 public:
  explicit TransportChoice(std::unique_ptr<Transport> known) : first_(std::move(known)) {}
  TransportChoice(std::unique_ptr<Transport> node, std::unique_ptr<Transport> cluster,
                  std::function<bool()> is_cluster)
      : first_(std::move(node)), cluster_(std::move(cluster)), is_cluster_(std::move(is_cluster)) {}
  ~TransportChoice() {
    // End the active client first, or the unused one would close their shared session without
    // notifying the server.
    if (cluster_ != nullptr) current().end();
  }

  // Returns the transport, for calls that cannot trigger a handshake. Grants and leases must be
  // ended on the transport that created them.
  Transport& current() const { return cluster_ != nullptr && is_cluster_() ? *cluster_ : *first_; }
  // Borrowed caller memory is always tracked by first_, because a loan may begin before the first
  // handshake and end after it.
  Loans& loans() const { return first_->loans(); }

  // Returns work(transport). If the server turns out to be a master during this call, nothing has
  // been transferred, and the work is repeated with the cluster client.
  template <class Work>
  auto call(const Work& work) const {
    while (true) {
      Transport& tried = current();
      try {
        auto result = work(tried);
        if (&tried == &current()) return result;
      } catch (const std::system_error&) {
        if (&tried == &current()) throw;
      }
    }
  }

 private:
  const std::unique_ptr<Transport> first_, cluster_;
  const std::function<bool()> is_cluster_;
};

}  // namespace kvstore
