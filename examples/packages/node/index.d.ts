export interface Options {
  /** How many brokers to run. The default is 1. */
  brokers?: number;
  /** The count of partitions, by the name of each topic that exists from the start. */
  topics?: Record<string, number>;
}

export interface Kafka {
  /** The address of each broker, as `host:port`. */
  brokers: string[];
  /** Causes a fault, for example `fault("error", { code: 6, on: { request: "Produce" } })`. */
  fault(fault: string, fields?: Record<string, unknown>): Promise<Record<string, unknown>>;
  /** Ends the brokers. All records are gone. */
  stop(): Promise<void>;
}

/** Starts brokers in memory, on free ports. They run until `stop`, or until this process ends. */
export function start(options?: Options): Promise<Kafka>;
