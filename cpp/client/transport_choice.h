// TransportChoice selects between a single-node client and a cluster client. An application that
// connects before its server is up cannot know whether a node or a master will answer. Both clients
// are therefore created, and the first handshake decides which one is used.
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
    // The node client and the cluster client share one session. End the client in use first, or
    // destroying the other would close the session without notifying the server.
    if (cluster_ != nullptr) current().end();
  }

  // Returns the transport now in use. For work that may trigger the first handshake, use call()
  // instead. Grants and leases must be ended on the transport that created them.
  Transport& current() const { return cluster_ != nullptr && is_cluster_() ? *cluster_ : *first_; }
  // Returns the record of caller memory that transfers are using. It always belongs to first_,
  // because the first handshake may switch transports while such memory is in use.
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
